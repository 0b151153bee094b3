"""The pytest plugin of live runs: their options, and the summary of a campaign when the session ends.

Every session of the project loads it, so it imports the suite only after a live run.
"""

import json
import re
import shlex
import textwrap
import time
from pathlib import Path
from typing import Any

import pytest

DIRECTORY = Path(".build/faults")
PORTS_MIN = 100
"""Enough for one run with three replicas. Each link has a port."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that say which schedules `-m live` runs, and where their files go."""
    group = parser.getgroup("live runs", "live runs of the fault suite: -m live, -m control")
    group.addoption(
        "--fault-seeds",
        default="",
        metavar="1-65",
        help="also run generated schedules: 7, 1-65, or 7- for as many as fit into --fault-time",
    )
    group.addoption("--fault-time", metavar="10m", help="total cluster time, after which no run starts")
    group.addoption("--fault-schedule", action="append", default=[], metavar="FILE", help="only these stored schedules")
    group.addoption("--fault-app", metavar="DIR/MODULE[:CLASS]", help="also run this callboard.testing.Workload")
    group.addoption("--fault-service", metavar="COMMAND", help="break this sharded service, in place of the example")
    group.addoption("--fault-service-dir", metavar="DIR", default=".", help="its working directory")
    group.addoption("--fault-shards", metavar="N", type=int, help="its number of shards; default: 12")
    group.addoption("--fault-ports", metavar="20000-31999", help="the ports that all processes listen on")
    group.addoption("--fault-dir", metavar="DIR", help=f"output directory; default: {DIRECTORY}/TIME")


def pytest_configure(config: pytest.Config) -> None:
    """Choose the output directory, which all pytest-xdist workers share.

    Raises:
        pytest.UsageError: An option would be ignored, or the directory has earlier runs, which would distort the
            campaign's summary and time budget.
    """
    for name in ("seeds", "time", "schedule", "app", "service"):
        if getattr(config.option, f"fault_{name}") and not re.search(r"(?<!not )\blive\b", config.option.markexpr):
            raise pytest.UsageError(f"--fault-{name} needs -m live, also for the schedule of a control")
    if config.option.fault_shards is not None and not config.option.fault_service:
        raise pytest.UsageError("--fault-shards needs --fault-service")
    if config.option.fault_ports:
        _choose_ports(config.option.fault_ports)
    worker: dict[str, Any] | None = getattr(config, "workerinput", None)
    chosen = worker["fault_dir"] if worker else config.option.fault_dir or DIRECTORY / time.strftime("%Y%m%d-%H%M%S")
    config.option.fault_dir = str(config.rootpath / chosen)
    if not worker and any(Path(config.option.fault_dir).glob("*/**/schedule.json")):
        raise pytest.UsageError(f"--fault-dir {chosen} has earlier runs: remove them, or choose another directory")


def _choose_ports(text: str) -> None:
    from harness.cluster.processes import PortLease

    found = re.fullmatch(r"(\d{1,5})-(\d{1,5})", text)
    if not found or not 1024 <= int(found[1]) <= int(found[2]) - (PORTS_MIN - 1) or int(found[2]) > 65_535:
        raise pytest.UsageError(
            f"--fault-ports {text} must be {PORTS_MIN} or more ports from 1024 to 65535: FIRST-LAST"
        )
    PortLease.candidates = range(int(found[1]), int(found[2]) + 1)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Pass the output directory to a pytest-xdist worker."""
    node.workerinput["fault_dir"] = node.config.option.fault_dir


def pytest_sessionfinish(session: pytest.Session, exitstatus: pytest.ExitCode) -> None:
    """Let `make faults ONLY=list` succeed although it selects no tests."""
    if _selected_no_run(session.config, exitstatus) and session.config.option.keyword == "list":
        session.exitstatus = pytest.ExitCode.OK


def _selected_no_run(config: pytest.Config, exitstatus: pytest.ExitCode) -> bool:
    return exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and config.option.markexpr in {"live", "control"}


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, exitstatus: pytest.ExitCode, config: pytest.Config
) -> None:
    """Save and print the summary of the live runs, or list the available names if `-k` matched none."""
    if _selected_no_run(config, exitstatus):
        from harness.faults.scenarios import CONTROLS, SCENARIOS

        if config.option.keyword != "list":
            terminalreporter.write_line(f"{config.option.keyword!r} selects none of these:")
        for each in SCENARIOS if config.option.markexpr == "live" else CONTROLS:
            about = textwrap.wrap(each.about, 76) if config.option.keyword == "list" else []
            terminalreporter.write_line("\n    ".join([f"  {each.name}", *about]))
        if (config.option.keyword, config.option.markexpr) == ("list", "live"):
            from harness.faults.nemesis.registry import describe_nemeses

            terminalreporter.section("nemeses")
            terminalreporter.write_line("\n".join(describe_nemeses()))
    directory = Path(config.option.fault_dir)
    if not directory.is_dir():
        return
    from harness.faults.campaign import describe_campaign, describe_detections, summarize
    from harness.faults.report.terminal import describe_run

    if controls := "\n".join(describe_detections(directory)):
        terminalreporter.section("controls")
        terminalreporter.write_line(controls)
    runs = list(directory.glob("*/results.json"))
    if not runs:
        return
    command = shlex.join([".venv/bin/python", "-m", "pytest", *map(str, config.invocation_params.args)])
    summary = summarize(directory) | {"command": command}
    (directory / "campaign.json").write_text(json.dumps(summary, indent=2) + "\n")
    if len(runs) == 1:
        title, lines = runs[0].parent.name, [*describe_run(runs[0].parent)]
    else:
        title, lines = "campaign", [*describe_campaign(summary), f"more in {directory}"]
    terminalreporter.section(title)
    terminalreporter.write_line("\n".join(lines))
