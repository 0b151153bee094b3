"""The page of one run."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Any

from harness.checkers.history import History
from harness.checkers.processes import FAILURE
from harness.faults.report.document import Markup, badge, cards, document, navigation, preformatted, section, table
from harness.faults.report.owners import excerpt, lanes, named_actors
from harness.faults.report.plots import latencies
from harness.faults.report.timeline import timeline
from harness.faults.report.view import View
from harness.faults.schedules import SHORT, again
from harness.faults.verdicts import MEANING

PAGE = "report.html"
SHOWN_FILES = (".json", ".jsonl", ".log", ".txt")


def run_page(results: dict[str, Any], history: History, directory: Path) -> str:
    """The whole page, from what `RunReport.write` returns and the history."""
    view = View(history)
    schedule = results["schedule"]
    silent = {"valid", "unknown"} if any(history.notes_of(FAILURE)) else {"valid"}
    found = [result for result in results["results"] if result["verdict"] not in silent]
    explained = named_actors(line for result in found for line in result["explanation"])
    parts = [
        ("findings", "What was found", _findings(view, results, found)),
        ("timeline", "Timeline", timeline(view)),
        ("latency", "Latency", latencies(view)),
        ("owners", "Owners", lanes(view, explained)),
        ("verdicts", "Verdicts", _verdicts(results)),
        ("faults", "Faults", _faults(view)),
        ("files", "Files and commands", _files(directory)),
    ]
    body = _head(results, history) + navigation(parts)
    body += "".join(section(name, title, _ABOUT.get(name, ""), content) for name, title, content in parts)
    return document(f"{schedule['name']}: {'passed' if results['passed'] else 'failed'}", body)


_ABOUT = {
    "timeline": "Bars of faults run from the first step of the injection to the last of the heal; pale ones with a "
    "dashed edge have no proven effect. Grey: phases without faults. The pointer draws a line through all charts.",
    "latency": "Each dot is an operation at the time of its call. Those of unknown outcome stand at the top.",
    "owners": "Bars: the right to the actor's slot, with its fence, as its host wrote it down (a frozen host notices "
    "the end of its lease when it wakes up). Strokes: turns. First actors that a checker named, then those that moved "
    "most.",
}


def cluster_of(schedule: dict[str, Any]) -> str:
    """The cluster of a run, the seed of its schedule, its seeded bug, and the times that are not the suite's usual."""
    shown = {name: schedule[name] for name in ("engine", "replicas", "hosts", "seed", "bug") if schedule[name] != ""}
    shown |= {name: value for name, value in schedule["times"].items() if value != getattr(SHORT, name)}
    return ", ".join(f"{name} {value}" for name, value in shown.items())


def remarks(figures: dict[str, Any]) -> Iterator[str]:
    """Say how far a run, or a campaign, has put failovers to the test. `figures`: see `runner.figures_of`."""
    hosts, replicas = figures["failovers of hosts judged"], figures["failovers of replicas or etcd judged"]
    yield f"Failovers that were judged: {hosts} of hosts, {replicas} of replicas or etcd."
    if not (hosts and replicas):
        yield "A fault has to outlast the bound on its failover with no other fault beside it."
        yield "It has to hit one host, or a minority of the replicas and no caller."
        yield "The host has to have served a call since the last fault, and be no web worker."
        yield 'To judge both: make faults ONLY="leader-stays or host-crashes"'
    if stalls := figures["stalls of the computer"]:
        yield f"Stalls of the computer: {stalls}. A stall lengthens bounds on times, and can hide a slow failover."


def waited_s(history: History) -> float:
    """Return the longest time for which one caller called actors without getting an answer."""
    return max((note.at_ns - int(note.fields["since_ns"]) for note in history.notes_of("waited")), default=0) / 1e9


def _head(results: dict[str, Any], history: History) -> str:
    schedule, figures = results["schedule"], results["figures"]
    verdict = badge("passed" if results["passed"] else "failed")
    if schedule["expect"]:
        verdict = Markup(badge("control") + verdict)
    effective, failed = (sum(bool(getattr(each, of)) for each in history.faults) for of in ("effect", "problem"))
    idle = len(history.faults) - effective - failed
    missed = f", {idle} found no target" if idle else ""
    entries = [
        (f"{figures['live_s']:.0f} s", "live cluster"),
        (f"{len(history.operations):,}", "operations"),
        (f"{waited_s(history):.1f} s", "longest wait of a caller"),
        (f"{effective} of {effective + failed}", f"faults with a proven effect{missed}"),
        *((str(figures[name]), name) for name in ("moves of actors", "new leader epochs", "stale accesses refused")),
    ]
    about = f"<p>The idea of this run: {escape(schedule['about'])}</p>" if schedule["about"] else ""
    return f'<h1>{verdict}{schedule["name"]}</h1>{about}<p class="soft">{cluster_of(schedule)}</p>{cards(entries)}'


def _findings(view: View, results: dict[str, Any], found: list[dict[str, Any]]) -> str:
    expected = results["schedule"]["expect"]
    parts = []
    if expected:
        parts.append(f"<p>A control: something is broken on purpose, and {', '.join(expected)} must find it.</p>")
    problems = [problem for problem in results["problems"] if problem not in {result["checker"] for result in found}]
    if problems:
        parts.append(preformatted(problems))
    for result in found:
        title = f"<h3>{badge(result['verdict'])} {result['checker']}</h3>"
        parts.append(title + preformatted(result["explanation"]) + excerpt(view, result))
    return "".join(parts)


def _verdicts(results: dict[str, Any]) -> str:
    rows = [
        (
            badge(result["verdict"]),
            MEANING[result["checker"]],
            result["checker"],
            ", ".join(f"{name} {value}" for name, value in result["figures"].items()),
        )
        for result in results["results"]
    ]
    below = "".join(f"<p>{escape(remark)}</p>" for remark in remarks(results["figures"]))
    return table(("verdict", "what must hold", "checker", "looked at"), rows) + below


def _faults(view: View) -> str:
    rows = [
        (
            f"{view.seconds(fault.begun_ns):.1f} s",
            fault.kind,
            " ".join([fault.target, *(f"{name}={value}" for name, value in fault.parameters.items())]),
            fault.effect or f"none: {fault.problem or 'it found no target'}",
        )
        for fault in view.faults()
    ]
    return table(("begins", "fault", "hit", "proof of its effect"), rows)


def _files(directory: Path) -> str:
    commands = [
        "# the same faults again",
        again(directory / "schedule.json"),
        "# the same history checked again",
        f".venv/bin/python -m harness.faults {shlex.quote(str(directory))}",
    ]
    links = []
    for path in sorted(path for path in directory.rglob("*") if path.is_file() and path.suffix in SHOWN_FILES):
        name = path.relative_to(directory)
        links.append(f'<a href="{name}">{name}</a> ({path.stat().st_size // 1024 + 1} KiB)')
    return preformatted(commands) + "<p>" + ", ".join(links) + "</p>"
