"""Adds a user's application to a run. Its code runs only in the processes of `application_program`."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from functools import cache

from attrs import evolve

from callboard.core.state.versions import Policy
from harness.cluster.hosts import HostProcess
from harness.cluster.processes import ENVIRONMENT, ProcessError, wait_until
from harness.faults.schedules import Schedule

PROGRAM = "harness.faults.application_program"
SERVICE_PROGRAM = "harness.faults.service.workload_program"
STEPPING = "stepping"
"""The kind of the trace line that follows the workload's setup."""


def add_application(schedules: Iterable[Schedule], reference: str) -> list[Schedule]:
    """Return those schedules that can run an application, each with this one.

    Args:
        schedules: The candidates.
        reference: `DIRECTORY/MODULE`, optionally with `.py` and `:CLASS`.

    Raises:
        ValueError: The application cannot be loaded, or no schedule can run it.
    """
    reference = resolve_reference(reference)
    # The suite's workloads have actor types such as Account, which applications are likely to have too.
    found = [
        evolve(each, application=reference, workloads=(), has_cleanup=False)
        for each in schedules
        if each.hosts and accepts_application(each)
    ]
    if not found:
        raise ValueError("an application needs a schedule with policy exclusive, and without web_server and bug")
    check_loads(reference)
    return found


def resolve_reference(reference: str) -> str:
    """Return the reference with an absolute directory."""
    return os.path.abspath(os.path.expanduser(reference))  # noqa: PTH100, PTH111 - it is not only a path


def accepts_application(schedule: Schedule) -> bool:
    """Return whether the schedule's hosts can serve an application with all guarantees."""
    return schedule.policy is Policy.EXCLUSIVE and not schedule.web_server and not schedule.bug


@cache
def check_loads(reference: str, program: str = PROGRAM) -> None:
    """Raise ValueError, with the cause, unless the reference names one complete workload."""
    with tempfile.TemporaryDirectory(prefix="callboard-") as directory:
        command = [sys.executable, "-m", program, "load", reference, directory]
        environment = ENVIRONMENT | build_environment(f"{directory}/state.db")
        done = subprocess.run(
            command, cwd=directory, env=environment, capture_output=True, errors="replace", check=False
        )
    if done.returncode:
        raise ValueError(f"cannot load the application {reference}:\n{done.stderr.strip()}")


def build_environment(store: str) -> dict[str, str]:
    """Return the user's environment, with the run's store in place of any settings for another cluster."""
    return copy_environment() | {"CALLBOARD_ACTOR_STORE": store}


def copy_environment() -> dict[str, str]:
    """Return the user's environment without any settings for another cluster, and with the checkout in PYTHONPATH."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("CALLBOARD_")}
    path = os.pathsep.join(filter(None, [ENVIRONMENT["PYTHONPATH"], kept.get("PYTHONPATH")]))
    return kept | {"PYTHONPATH": path}


async def start_workload(process: HostProcess) -> None:
    """Start the workload's process, and wait for its first steps. Raises ProcessError if its setup fails."""

    def has_begun() -> bool:
        if not process.alive:
            raise ProcessError(f"the application's setup failed\n{process.log_tail()}")
        return any(line["kind"] == STEPPING for line in process.trace())

    process.start()
    await wait_until(has_begun, what="the application's setup")
