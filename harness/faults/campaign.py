"""Campaigns: all live runs of one pytest session, with a shared directory and summary."""

import argparse
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, zip_longest
from math import ceil, isinf
from pathlib import Path
from random import Random
from statistics import median
from textwrap import wrap
from typing import Any

from attrs import evolve

from callboard.core.durations import parse_duration_ms
from harness.checkers import porcupine
from harness.faults.generator import COVERING_SEEDS, DURATION_S, draw
from harness.faults.report.run import PAGE, list_settings
from harness.faults.report.terminal import fold_findings
from harness.faults.runner import RESULTS, SCHEDULE, RunReport, Say, run
from harness.faults.scenarios import CONTROLS, SCENARIOS
from harness.faults.schedules import Schedule, format_replay_command, load
from harness.faults.validation import check
from harness.faults.verdicts import HEADLINE
from harness.seeded_bugs import BUGS

LINE_MAX = 240
LINES_MAX = 12
"""Explanation lines shown in a failure message. The HTML report has the rest."""
RUNS_MAX = 3
"""Attempts that a control gets to detect its bug."""
SEEDS = re.compile(r"(\d+)(-?)(\d*)")


def select_schedules(options: argparse.Namespace) -> list[Schedule]:
    """Return the schedules named in the options, or else those of a campaign.

    A campaign starts with seeds that cover all policies, engines and stores. Scenarios, shuffled by the first seed,
    then alternate with the remaining seeds.

    Raises:
        ValueError: A schedule or option is invalid.
    """
    stored = [load(Path(path)) for path in options.fault_schedule]
    for schedule in stored or SCENARIOS:
        if not re.fullmatch(r"\w[\w. -]*", schedule.name):
            raise ValueError(f"name {schedule.name!r} is not a valid directory name")
        if [each.name for each in stored].count(schedule.name) > 1:
            raise ValueError(f"two schedules have the name {schedule.name!r}, and would share a directory")
        check(schedule)
        if schedule.bug and schedule.bug not in BUGS:
            shown = f"live runs can detect: {', '.join(sorted(each.bug for each in CONTROLS if each.bug))}"
            raise ValueError(f"{schedule.name}: bug {schedule.bug!r} is not in harness/seeded_bugs; {shown}")
    if stored:
        return stored
    seeds = parse_seeds(options.fault_seeds, parse_time_budget(options))
    scenarios = Random(f"scenarios/{seeds.start}").sample(SCENARIOS, len(SCENARIOS))
    rest = chain.from_iterable(zip_longest(scenarios, map(draw, seeds[COVERING_SEEDS:])))
    return [*map(draw, seeds[:COVERING_SEEDS]), *filter(None, rest)]


def is_out_of_time(schedule: Schedule, directory: Path, options: argparse.Namespace) -> bool:
    """Return whether a campaign should skip this schedule. The covering seeds run however short the budget is."""
    budget_s = parse_time_budget(options)
    if schedule.generated and schedule.seed in parse_seeds(options.fault_seeds, budget_s)[:COVERING_SEEDS]:
        return False
    return bool(summarize(directory).get("live_s", 0) >= budget_s)


def parse_seeds(text: str, live_s: float) -> range:
    """Return the seeds for `7`, `1-65` or `7-` (as many as fit into `live_s` seconds).

    Raises:
        ValueError: The range is malformed, empty or unbounded.
    """
    if not text:
        return range(0)
    found = SEEDS.fullmatch(text)
    if found is None:
        raise ValueError(f"--fault-seeds {text!r} must look like 7, 1-65 or 7-")
    first, dash, last = found.groups()
    if dash and not last and isinf(live_s):
        raise ValueError(f"--fault-seeds {text} has no end: give --fault-time too")
    if last and int(last) < int(first):
        raise ValueError(f"--fault-seeds {text} has no seed: {first} is above {last}")
    end = int(last or first) + 1 if last or not dash else int(first) + max(COVERING_SEEDS, ceil(live_s / DURATION_S))
    return range(int(first), end)


def parse_time_budget(options: argparse.Namespace) -> float:
    """Return the campaign's budget of cluster time in seconds; infinite if unset."""
    return parse_duration_ms(options.fault_time) / 1000 if options.fault_time else float("inf")


def summarize(directory: Path) -> dict[str, Any]:
    """Aggregate the results of all runs in a campaign directory."""
    runs = {path.parent.name: json.loads(path.read_text()) for path in sorted(directory.glob(f"*/{RESULTS}"))}
    settings = [list_settings(each["schedule"]) for each in runs.values()]
    summary: dict[str, Any] = {
        **{
            name: dict(
                Counter(one["verdict"] for each in runs.values() for one in each["results"] if one["checker"] == name)
            )
            for name in (*HEADLINE, porcupine.CHECKER)
        },
        "runs": len(runs),
        "failed": {name: each["problems"] for name, each in runs.items() if not each["passed"]},
        "expected failures": [name for name, each in runs.items() if each["expected_failure"]],
        **{
            name: dict(Counter(each[name] for each in settings if name in each))
            for name in ("policy", "engine", "store")
        },
        "recovery_s": {},
        "scenarios": [name for name, each in runs.items() if each["schedule"]["about"]],
    }
    for results in runs.values():
        for name, times_s in results["recovery_s"].items() if not results["expected_failure"] else ():
            summary["recovery_s"][name] = sorted([*summary["recovery_s"].get(name, ()), *times_s])
        for name, value in results["stats"].items():
            if isinstance(value, dict):
                summary[name] = dict(Counter(summary.get(name, {})) + Counter(value))
            else:
                summary[name] = round(summary.get(name, 0) + value, 1)
    return summary


def describe_campaign(summary: Mapping[str, Any]) -> Iterator[str]:
    """Yield a summary in 80 columns, ending with the distribution of recovery times."""
    for name, value in summary.items():
        if name != "recovery_s":
            yield from wrap(f"{name}: {format_stat(value)}", 80, subsequent_indent="  ", break_on_hyphens=False)
    yield ""
    yield f"{'recovery time (s)':18}" + "".join(f"{name:>8}" for name in ("count", "min", "median", "p90", "max"))
    for name, times_s in summary["recovery_s"].items():
        points = (times_s[0], median(times_s), times_s[ceil(0.9 * len(times_s)) - 1], times_s[-1]) if times_s else ()
        yield f"{name:18}{len(times_s):8}" + "".join(f"{each:8.1f}" for each in points)


def explain_failure(directory: Path, results: Mapping[str, Any]) -> str:
    """Return a run's failure message, with the report path and the replay command."""

    def fold(texts: Iterable[str], indent: str = "") -> Iterator[str]:
        return fold_findings((text[:LINE_MAX] for text in texts), indent)

    lines = [*fold("; ".join(results["problems"]).splitlines()), f"see {directory / PAGE}"]
    for result in results["results"]:
        if result["verdict"] == "invalid" or result["checker"] in results["problems"]:
            lines.append(f"{result['checker']} is {result['verdict']}:")
            lines += fold(result["explanation"][:LINES_MAX], "  ")
    return "\n".join([*lines, f"again: {format_replay_command(directory / SCHEDULE)}"])


def describe_detections(campaign: Path) -> Iterator[str]:
    """Yield the findings and the report path of each control run in a campaign."""
    for path in sorted(campaign.glob(f"controls/*/*/{RESULTS}")):
        results = json.loads(path.read_text())
        expected = results["schedule"]["expect"]
        found = {each["checker"]: each["explanation"] for each in results["results"] if each["verdict"] == "invalid"}
        run = f"{results['schedule']['name']}, {path.parent.name.replace('-', ' ')} of at most {RUNS_MAX}"
        yield f"{run}: {'; '.join(results['problems'])}".removesuffix(" ")
        what = "it" if results["passed"] else "something else"
        for name in filter(found.__contains__, expected):
            yield "\n    ".join([f"  `{name}` found {what}:", *(line[:LINE_MAX] for line in found[name][:LINES_MAX])])
        if others := found.keys() - expected:
            yield f"  other checkers also failed: {', '.join(sorted(others))}"
        yield f"  see {path.parent / PAGE}"


def format_stat(value: object) -> str:
    """Format a summary statistic for display."""
    if isinstance(value, dict):
        return ", ".join(f"{name} ({format_stat(each)})" for name, each in value.items()) or "none"
    return ", ".join(value) or "none" if isinstance(value, list) else str(value)


async def find(control: Schedule, directory: Path, say: Say) -> list[RunReport]:
    """Run a control with successive seeds until its bug is detected, at most `RUNS_MAX` times.

    Returns:
        One report per attempt.
    """
    reports: list[RunReport] = []
    bug = BUGS.get(control.bug)
    say(f"a checker must detect this seeded bug: {bug.what if bug else control.name}")
    for seed in range(1, RUNS_MAX + 1):
        reports.append(await run(directory / f"run-{seed}", evolve(control, seed=seed), say))
        if reports[-1].passed:
            break
        say(f"run {seed} of at most {RUNS_MAX}: not found{', trying another seed' if seed < RUNS_MAX else ''}")
    return reports
