"""Runs tasks concurrently, with one TLC process per core, and caches the results."""

import hashlib
import json
import os
import re
import signal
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
    """Run TLC, and cache a conclusive result next to its output file."""
    _cache_path(output_file).unlink(missing_ok=True)
    job = attrs.evolve(job, overlay=job.read_files())  # snapshot the files, so that TLC and the hash see the same text
    run = run_tlc(job, tools, output_file, stop)
    if run.exit_code in RESULTS:
        kept = {"inputs": _hash_inputs(job, tools), "exit_code": run.exit_code, "seconds": round(run.seconds, 2)}
        _cache_path(output_file).write_text(json.dumps(kept), encoding="utf-8")
    return run


def load_cached(job: Job, tools: Tools, output_file: Path) -> Run | None:
    """Return the cached run for `output_file`, or None if there is none or its inputs have changed."""
    try:
        kept = json.loads(_cache_path(output_file).read_text(encoding="utf-8"))
        if kept["inputs"] != _hash_inputs(job, tools):
            return None
        output = parse_output(read_text(output_file))
    except OSError, ValueError, KeyError, TypeError:
        return None
    return Run(kept["exit_code"], kept["seconds"], output, output_file, repeated=True)


def _cache_path(output_file: Path) -> Path:
    return output_file.with_suffix(".run.json")


def _hash_inputs(job: Job, tools: Tools) -> str:
    """Hash every input that affects a job's result, which excludes the state graph dump."""
    texts = {name.removesuffix(".tla"): text for name, text in job.read_files().items()}
    used, found = dict[str, str](), [job.module]
    while found:
        name = found.pop()
        if name in texts and name not in used:
            used[name] = texts[name]
            found += re.findall(r"\w+", texts[name])  # overapproximates the imported modules
    options = (
        job.module,
        job.cfg_text,
        build_options(attrs.evolve(job, dump=None)),
        str(tools.jar),
        tools.jar.stat().st_size,
    )
    return hashlib.sha256(repr((options, sorted(used.items()))).encode()).hexdigest()


def available_cores() -> int:
    """Return the number of cores available to this process."""
    return os.process_cpu_count() or 1


def interrupt_on_termination() -> None:
    """Treat SIGTERM and SIGHUP like Ctrl-C. TLC runs in its own process group, and would otherwise survive them."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
        signal.signal(signal.SIGHUP, signal.default_int_handler)


def run_task(task: Task, tools: Tools, build: Path, stop: threading.Event) -> Outcome:
    """Return a task's outcome from the cache in `build`, or else run TLC until it ends or `stop` is set."""
    output_file = build / f"{task.job.label}.out"
    run = load_cached(task.job, tools, output_file) or run_uncached(task.job, tools, output_file, stop)
    return Outcome(task, run, task.check(run))


def execute(
    tasks: Sequence[Task], tools: Tools, build: Path, cores: int, ended: Callable[[Outcome], None] = lambda _: None
) -> list[Outcome]:
    """Run tasks, reusing cached results. Ctrl-C kills the running tasks and propagates.

    Args:
        tasks: The tasks to run.
        tools: Java and TLC.
        build: The directory for output and cached results.
        cores: The maximum number of concurrent runs.
        ended: Called with each outcome, from worker threads.

    Returns:
        The outcomes, in task order.
    """
    stop = threading.Event()

    def run(task: Task) -> Outcome:
        outcome = run_task(task, tools, build, stop)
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
