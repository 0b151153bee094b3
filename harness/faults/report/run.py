"""The HTML report of a run."""

from collections.abc import Collection, Iterator
from html import escape
from pathlib import Path
from typing import Any

from callboard.core.state.slot_records import HandoffSettings
from harness.checkers import porcupine
from harness.checkers.application import APPLICATION
from harness.checkers.history import History
from harness.checkers.shards import ACK
from harness.faults.report.document import (
    Markup,
    render_badge,
    render_cards,
    render_document,
    render_list,
    render_navigation,
    render_preformatted,
    render_prose,
    render_section,
    render_table,
)
from harness.faults.report.owners import find_named_actors, render_excerpt, render_lanes
from harness.faults.report.plots import plot_latencies
from harness.faults.report.shards import render_first_overlap, render_shards
from harness.faults.report.timeline import render_timeline
from harness.faults.report.versions import plot_versions
from harness.faults.report.view import View
from harness.faults.samples import SAMPLED_IDS
from harness.faults.schedules import SHORT, format_command, format_replay_command
from harness.faults.verdicts import HEADLINE, MEANING, SHARD_CHECKERS

PAGE = "report.html"
SHOWN_FILES = (".json", ".jsonl", ".log", ".txt")


def render_run(results: dict[str, Any], history: History, directory: Path) -> str:
    """Render the report from the history and the results of `RunReport.write`."""
    view = View(history)
    schedule = results["schedule"]
    found = [
        each for each in results["results"] if each["verdict"] == "invalid" or each["checker"] in results["problems"]
    ]
    found = [each for each in found if each["checker"] != APPLICATION]  # it has a section of its own
    explained = find_named_actors(line for result in found for line in result["explanation"])
    remarks = render_list(iter_remarks(results))
    title, headline = ("Membership and placement", HEADLINE) if schedule["hosts"] else ("The service", SHARD_CHECKERS)
    parts = [
        ("application", "Your application", _render_application(results)),
        ("guarantees", title, _render_verdicts(results, headline) + remarks),
        ("findings", "Findings", _render_findings(view, results, found) + _link_porcupine(directory)),
        ("timeline", "Timeline", render_timeline(view)),
        ("shards", "Owners of shards", render_shards(view)),
        ("versions", "Table versions", plot_versions(view)),
        ("latency", "Latency", plot_latencies(view) if schedule["hosts"] else ""),
        ("owners", "Owners", render_lanes(view, explained)),
        ("verdicts", "Other verdicts", _render_verdicts(results, MEANING.keys() - {*headline, APPLICATION})),
        ("faults", "Faults", _render_faults(view)),
        ("files", "Files and commands", _render_files(directory)),
    ]
    body = _render_head(results, history) + render_navigation(parts)
    body += "".join(render_section(name, title, _ABOUT.get(name, ""), content) for name, title, content in parts)
    return render_document(f"{schedule['name']}: {_describe_outcome(results)}", body)


_ABOUT = {
    "timeline": "Fault bars run from the start of the injection to the end of the heal. Pale, dashed bars have no "
    "proven effect. Grey areas are fault-free phases. Hover to compare one instant across all charts.",
    "shards": "Each shard has a row for each process of the service, with a bar while that process acknowledged the "
    "shard's probes. A gap in all rows is an outage. Hover over a bar to see its fence.",
    "versions": "The table that each process holds, with the faults as bands. After the heal, every row must reach the "
    "same version.",
    "latency": "Each dot is an operation at the time of its call. Unknown outcomes appear at the top.",
    "owners": "Bars are slot grants with their fencing tokens, as recorded by the host. A paused host records its "
    "lease expiry only when it resumes, so its bar can overlap the next owner's. Ticks are turns. Actors named by a "
    "checker come first, then those that moved most.",
}


def describe_cluster(schedule: dict[str, Any]) -> str:
    """Describe a run's cluster, seed, seeded bug and non-default timeouts."""
    shown = list_settings(schedule)
    shown |= {name: value for name, value in schedule["times"].items() if value != getattr(SHORT, name)}
    return ", ".join(f"{name} {value}" for name, value in shown.items())


def list_settings(schedule: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that identify the cluster of a run. Sidecars have no store."""
    if not schedule["hosts"]:
        service = {name: schedule["service"][name] for name in ("agents", "shards", "bug")}
        shown = {name: schedule[name] for name in ("engine", "replicas", "seed")} | service
        return {name: value for name, value in shown.items() if value != ""} | {
            "TLS": "on" if schedule["has_tls"] else "off"
        }
    names = (
        "policy",
        *(() if schedule["policy"] == "barrier" else ("store",)),
        "engine",
        "replicas",
        "hosts",
        "seed",
        "bug",
    )
    return {name: schedule[name] for name in names if schedule[name] != ""}


def describe_evidence(result: dict[str, Any]) -> str:
    """Return what a checker counted, or why it was not exercised."""
    if result["verdict"] == "not exercised" or not result["stats"]:
        return " ".join(result["explanation"])
    return ", ".join(
        f"took {value / 1000:.1f} s" if name == "took_ms" else f"{name.replace('_', ' ')} {value}"
        for name, value in result["stats"].items()
    )


def iter_remarks(results: dict[str, Any]) -> Iterator[str]:
    """Yield sentences about the measurements and limits of a run, from what `RunReport.write` returns."""
    stats, schedule = results["stats"], results["schedule"]
    if known := schedule["expected_failure"]:
        yield f"Expected failure{'' if results['expected_failure'] else ' that did NOT occur'}: {known}."
    ids, seconds = stats["sampled ids with two owners"], stats["seconds with two owners"]
    allowed = "" if schedule["policy"] == "exclusive" else f" Policy {schedule['policy']} allows this."
    if schedule["hosts"]:
        duration = f", for {seconds} s.{allowed}" if ids else "."
        yield f"Sampled actor ids with two owners: {ids} of {len(SAMPLED_IDS)}{duration}"
    elif stats["faults"].get("handoff") and not results["results"][0]["stats"].get("slow_probes"):
        yield "The service ignores `hold_ms`, so this run has not checked that a release waits for running requests."
    if not schedule["hosts"] and any(each["verdict"] == "invalid" for each in results["results"][:2]):
        yield "The run has skipped any faults that were to follow its first violation."
    if times := [f"{name} {each:.1f} s" for name, times_s in results["recovery_s"].items() for each in times_s]:
        yield f"Recovery times: {', '.join(times)}."
    if schedule["policy"] == "barrier":
        yield "The sidecars are simulated: they speak Dapr's protocol, but run no actors."
    elif (used_ms := schedule["times"]["failure_timeout_ms"]) != (default_ms := HandoffSettings().failure_timeout_ms):
        yield f"This run's failure timeout is {used_ms / 1000:g} s; the default is {default_ms / 1000:g} s."
    for each in results["results"]:
        if each["checker"] == porcupine.CHECKER and each["verdict"] != "valid":
            yield f"Porcupine: {'; '.join(each['explanation'])}."
    if schedule["hosts"] and (stalls := stats["harness stalls"]):
        yield f"Harness stalls: {stalls}. Each extends the failover bounds."


def longest_wait_s(history: History) -> float:
    """Return the longest time that any caller went without an actor reply."""
    return max((note.at_ns - int(note.fields["since_ns"]) for note in history.iter_notes("waited")), default=0) / 1e9


def _describe_outcome(results: dict[str, Any]) -> str:
    if not results["passed"]:
        return "failed"
    return "expected failure" if results["expected_failure"] else "passed"


def _render_head(results: dict[str, Any], history: History) -> str:
    schedule, stats = results["schedule"], results["stats"]
    verdict = render_badge(_describe_outcome(results))
    if schedule["expect"]:
        verdict = Markup(render_badge("control") + verdict)
    effective, failed = (sum(bool(getattr(each, of)) for each in history.faults) for of in ("effect", "problem"))
    idle = len(history.faults) - effective - failed
    missed = f", {idle} found no target" if idle else ""
    if schedule["hosts"]:
        load = [
            (f"{len(history.operations):,}", "operations"),
            (f"{longest_wait_s(history):.1f} s", "longest caller wait"),
        ]
        counted: tuple[str, ...] = ("actor moves", "new leader epochs", "stale accesses rejected")
    else:
        load = [(f"{sum(1 for _ in history.iter_notes(ACK)):,}", "acknowledged probes")]
        counted = ("shard moves", "new leader epochs")
    entries = [
        (f"{stats['live_s']:.0f} s", "live cluster"),
        *load,
        (f"{effective} of {effective + failed}", f"faults with a proven effect{missed}"),
        *((str(stats[name]), name) for name in counted),
    ]
    about = f"<p>{render_prose(schedule['about'])}</p>" if schedule["about"] else ""
    cluster = escape(describe_cluster(schedule))
    if service := schedule["service"]:
        cluster += f"; service {', '.join(f'<code>{escape(each)}</code>' for each in service['commands'])}"
    return f'<h1>{verdict}{schedule["name"]}</h1>{about}<p class="soft">{cluster}</p>{render_cards(entries)}'


def _render_findings(view: View, results: dict[str, Any], found: list[dict[str, Any]]) -> str:
    expected = results["schedule"]["expect"]
    parts = []
    if expected:
        parts.append(f"<p>This control run has a deliberate defect, and {', '.join(expected)} must find it.</p>")
    problems = [problem for problem in results["problems"] if problem not in MEANING]
    if problems:
        parts.append(render_preformatted(problems))
    for result in found:
        title = f"<h3>{render_badge(result['verdict'])} {result['checker']}</h3>"
        detail = render_first_overlap(view) if result["checker"] == "shard_owner" else render_excerpt(view, result)
        parts.append(title + render_preformatted(result["explanation"]) + detail)
    return "".join(parts)


def _link_porcupine(directory: Path) -> str:
    names = sorted(page.name for page in directory.glob(porcupine.PAGES))
    return "".join(f'<p>The failing history in Porcupine: <a href="{name}">{name}</a></p>' for name in names)


def describe_blame(results: dict[str, Any]) -> str:
    """Say what the suite's own checkers found in a run that has an application."""
    if others := [each for each in results["problems"] if each != APPLICATION]:
        return f"The run has {len(others)} other {'finding' if len(others) == 1 else 'findings'}: read those first."
    return "callboard's own checkers found no violation in this run."


def _render_application(results: dict[str, Any]) -> str:
    for each in results["results"]:
        if each["checker"] == APPLICATION:
            finding = render_preformatted(each["explanation"]) if each["verdict"] == "invalid" else ""
            source = (
                f"<p>Workload: <code>{escape(results['schedule']['application'])}</code>. {describe_blame(results)}</p>"
            )
            return _render_verdicts(results, [APPLICATION]) + finding + source
    return ""


def _render_verdicts(results: dict[str, Any], checkers: Collection[str]) -> str:
    rows = [
        (
            render_badge(each["verdict"]),
            each["checker"],
            MEANING[each["checker"]],
            render_prose(describe_evidence(each)),
        )
        for each in results["results"]
        if each["checker"] in checkers
    ]
    return render_table(("verdict", "checker", "what must hold", "evidence"), rows)


def _render_faults(view: View) -> str:
    rows = [
        (
            f"{view.to_seconds(fault.begun_ns):.1f} s",
            fault.kind,
            " ".join([fault.target, *(f"{name}={value}" for name, value in fault.parameters.items())]),
            fault.effect or f"none: {fault.problem or 'it found no target'}",
        )
        for fault in view.faults()
    ]
    return render_table(("start", "fault", "target", "evidence"), rows)


def _render_files(directory: Path) -> str:
    commands = [
        "# replay the faults",
        format_replay_command(directory / "schedule.json"),
        "# recheck the history",
        format_command("harness.faults", directory.absolute()),
    ]
    links = []
    for path in sorted(path for path in directory.rglob("*") if path.is_file() and path.suffix in SHOWN_FILES):
        name = path.relative_to(directory)
        links.append(f'<a href="{name}">{name}</a> ({path.stat().st_size // 1024 + 1} KiB)')
    return render_preformatted(commands) + "<p>" + ", ".join(links) + "</p>"
