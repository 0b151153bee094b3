"""Runs tasks side by side, one TLC for each core."""

from __future__ import annotations

import hashlib
import json
import os
import re
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import attrs

from harness.modelcheck.messages import parse_output
from harness.modelcheck.plan import Task
from harness.modelcheck.tlc import RESULTS, Job, Run, build_options, run_tlc
from harness.modelcheck.tools import Tools, read_text
from harness.modelcheck.verdict import Verdict


@attrs.frozen
class Outcome:
    """A task with its run and verdict."""

    task: Task
    run: Run
    verdict: Verdict


def run_uncached(job: Job, tools: Tools, output_file: Path, stop: threading.Event) -> Run:
    """Run TLC, and keep the result, if TLC came to one, beside its output for `load_cached`."""
    _record_of(output_file).unlink(missing_ok=True)
    job = attrs.evolve(job, overlay=job.read_files())  # TLC and the digest get the same texts, even if a file changes
    run = run_tlc(job, tools, output_file, stop)
    if run.exit_code in RESULTS:
        kept = {"inputs": _hash_inputs(job, tools), "exit_code": run.exit_code, "seconds": round(run.seconds, 2)}
        _record_of(output_file).write_text(json.dumps(kept), encoding="utf-8")
    return run


def load_cached(job: Job, tools: Tools, output_file: Path) -> Run | None:
    """The finished run that left `output_file`, if TLC was given the same then as it would be now."""
    try:
        kept = json.loads(_record_of(output_file).read_text(encoding="utf-8"))
        if kept["inputs"] != _hash_inputs(job, tools):
            return None
        output = parse_output(read_text(output_file))
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return Run(kept["exit_code"], kept["seconds"], output, output_file, repeated=True)


def _record_of(output_file: Path) -> Path:
    return output_file.with_suffix(".run.json")


def _hash_inputs(job: Job, tools: Tools) -> str:
    """A digest of everything that the result of a job depends on. Writing the graph of states changes no result."""
    texts = {name.removesuffix(".tla"): text for name, text in job.read_files().items()}
    used, found = dict[str, str](), [job.module]
    while found:
        name = found.pop()
        if name in texts and name not in used:
            used[name] = texts[name]
            found += re.findall(r"\w+", texts[name])  # a module that uses another one names it
    options = (
        job.module,
        job.cfg_text,
        build_options(attrs.evolve(job, dump=None)),
        str(tools.jar),
        tools.jar.stat().st_size,
    )
    return hashlib.sha256(repr((options, sorted(used.items()))).encode()).hexdigest()


def available_cores() -> int:
    """Cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else (os.cpu_count() or 1)


def execute(
    tasks: Sequence[Task], tools: Tools, build: Path, cores: int, ended: Callable[[Outcome], None] = lambda _: None
) -> list[Outcome]:
    """Run all tasks and return their outcomes in the order of `tasks`. Ctrl-C ends the running ones and is raised.
    `ended` is called from several threads.

    A task that ran before on the same specification, config and TLC is not run again: `build` has its output.
    """
    stop = threading.Event()

    def run(task: Task) -> Outcome:
        output_file = build / f"{task.job.label}.out"
        result = load_cached(task.job, tools, output_file) or run_uncached(task.job, tools, output_file, stop)
        outcome = Outcome(task, result, task.check(result))
        ended(outcome)
        return outcome

    pool = ThreadPoolExecutor(max_workers=cores)
    futures = [pool.submit(run, task) for task in tasks]
    try:
        for future in as_completed(futures):
            future.result()
    except BaseException:
        stop.set()
        raise
    finally:
        pool.shutdown(cancel_futures=True)
    return [future.result() for future in futures]
