"""The processes that import a user's application.

    python -m harness.faults.application_program ROLE REFERENCE DIRECTORY OPTIONS...

ROLE is `load` (only check the definition), `host` (with the options of `workload_host`) or `workload` (run steps until
SIGTERM, then check the invariant and trace the result). DIRECTORY becomes the working directory.
"""

import argparse
import asyncio
import json
import os
import reprlib
import signal
import sys
import traceback
from importlib import import_module
from pathlib import Path
from typing import override

from callboard.host import CallSettings, PostgresStore, Router, SqliteStore
from callboard.host.actor.definition import build_actor_types
from callboard.host.runtime.activations.failures import RUN_OBSERVER
from callboard.testing.outcomes import Outcomes
from callboard.testing.workload import Workload, WorkloadRun, check_definition
from callboard.util.text import escape_unprintable
from harness.checkers.application import APPLICATION
from harness.cluster.processes import REPOSITORY
from harness.faults import workload_host
from harness.faults.application import STEPPING
from harness.faults.schedules import CALL_TIMEOUT_MS
from harness.faults.workload_host import NAMESPACE, OWN_TYPES, Trace, parse_dial

LINES_MAX = 40
"""Of an exception's message in a finding. The log has all of it."""
LIBRARY = (
    str(REPOSITORY / "impl" / "callboard"),
    str(REPOSITORY / "harness"),
    sys.prefix,
    sys.base_prefix + "/lib",
    "<",
)


class SharedOutcomes(Outcomes):
    """The outcomes of all hosts. Each appends its new ones to a file, which outlasts a crash of that host."""

    def __init__(self) -> None:
        super().__init__()
        self._path = Path("outcomes.jsonl").absolute()
        self._path.touch()

    @override
    def add(self, name: str, error: str | None) -> None:
        super().add(name, error)
        with self._path.open("a") as file:
            file.write(json.dumps([name, error]) + "\n")

    def read_all(self) -> Outcomes:
        """Return what all hosts have recorded so far."""
        outcomes = Outcomes()
        for line in self._path.read_text().splitlines():
            outcomes.add(*json.loads(line))
        return outcomes


def import_subclass[Base](reference: str, base: type[Base], base_name: str) -> type[Base]:
    """Import `DIRECTORY/MODULE[.py][:CLASS]`.

    Returns:
        That class, or else the module's only subclass of `base`.

    Raises:
        SystemExit: There is no such class.
    """
    directory, name = os.path.split(reference)
    name, _, wanted = name.partition(":")
    name = name.removesuffix(".py")
    if name in sys.modules:
        sys.exit(f"the suite has already imported another module {name}: rename yours")
    sys.path.insert(0, directory)
    try:
        module = import_module(name)
    except Exception as error:  # noqa: BLE001 - whatever the user's module raises
        sys.exit("\n".join(describe_error(error)))
    classes = {key: each for key, each in vars(module).items() if isinstance(each, type) and issubclass(each, base)}
    own = [key for key, each in classes.items() if each.__module__ == name]
    if wanted not in classes and (wanted or len(own) != 1):
        advice = f"name one, as in APP={name}:{own[0]}" if own else "define one"
        sys.exit(f"{name} has these subclasses of {base_name}: {', '.join(own) or 'none'}; {advice}")
    return classes[wanted or own[0]]


def load_workload(reference: str) -> type[Workload]:
    """Return the workload that `reference` names. Raises SystemExit if there is none, or if it is invalid."""
    workload = import_subclass(reference, Workload, "callboard.testing.Workload")  # type: ignore[type-abstract]
    try:
        check_definition(workload)
        taken = build_actor_types(workload.actors).keys() & OWN_TYPES
    except (TypeError, ValueError) as error:
        sys.exit(str(error))
    if taken:
        sys.exit(f"the suite has its own actor type {min(taken)}: give your class another `type_name` for this run")
    return workload


def describe_error(error: Exception) -> list[str]:
    """Return an exception's message, the application's lines that led to it, and the variables of the last one."""
    lines = "".join(traceback.format_exception_only(error)).splitlines()[:LINES_MAX]
    walked = traceback.walk_tb(error.__traceback__)
    frames = [(frame, line) for frame, line in walked if not frame.f_code.co_filename.startswith(LIBRARY)]
    for each in traceback.StackSummary.extract(iter(frames)):
        lines += [f"in {each.name}, {each.filename}:{each.lineno}", f"    {each.line}"]
    if frames and frames[-1][0].f_code.co_name != "<module>":
        shown = {name: reprlib.repr(value) for name, value in frames[-1][0].f_locals.items() if name != "self"}
        lines += [f"where {name} = {text}" for name, text in shown.items() if not text.startswith("<")]  # no addresses
    return [escape_unprintable(line) for line in lines]


async def run_workload(workload: Workload, options: argparse.Namespace) -> None:
    """Run steps until SIGTERM, which follows the heal. Then check the invariant, and trace the result."""
    trace, run = Trace(os.open(options.trace, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)), WorkloadRun(workload)
    is_healed, finding = asyncio.Event(), []
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, is_healed.set)
    location = os.environ["CALLBOARD_ACTOR_STORE"]
    store = PostgresStore(location) if location.startswith("postgresql:") else SqliteStore(Path(location))
    calls = CallSettings(timeout_ms=CALL_TIMEOUT_MS, dial=parse_dial(options.dial))
    await store.open()
    try:
        async with Router(cluster=options.cluster, namespace=NAMESPACE, calls=calls) as router:
            await run.start(router.client, store, NAMESPACE, options.seed)
            try:
                async with run.keep_stepping():
                    trace.write(STEPPING)
                    await is_healed.wait()
                await run.check()
                SharedOutcomes().read_all().check(workload.may_always_raise)
            except Exception as error:  # noqa: BLE001 - any exception of the workload is a finding
                traceback.print_exc()
                finding = describe_error(error)
            trace.write(APPLICATION, finding=finding, stats=run.stats)
    finally:
        await store.close()


def main() -> int:
    """Entry point."""
    role, reference, directory, *arguments = sys.argv[1:]
    os.chdir(directory)
    workload = load_workload(reference)
    if role == "host":
        RUN_OBSERVER.set(SharedOutcomes().observe)
        return workload_host.main(arguments, workload.actors)
    if role == "workload":
        parser = argparse.ArgumentParser()
        for name in ("cluster", "dial", "trace"):
            parser.add_argument(f"--{name}", required=True)
        parser.add_argument("--seed", type=int, required=True)
        asyncio.run(run_workload(workload(), parser.parse_known_args(arguments)[0]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
