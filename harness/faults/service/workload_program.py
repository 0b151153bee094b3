"""The process that imports a user's `ServiceWorkload`.

    python -m harness.faults.service.workload_program ROLE REFERENCE DIRECTORY OPTIONS...

ROLE is `load` (only check the definition) or `workload` (run steps until SIGTERM, then check the invariant and trace
the result). DIRECTORY becomes the working directory.
"""

import argparse
import asyncio
import os
import signal
import sys
import traceback
from inspect import iscoroutinefunction
from itertools import count
from random import Random

import aiohttp

from callboard.testing.workload import PAUSE_S_MAX, STEP_LIMIT_S
from harness.checkers.application import APPLICATION
from harness.faults.application import STEPPING
from harness.faults.application_program import describe_error, import_subclass
from harness.faults.service.workload import ServiceWorkload
from harness.faults.workload_host import Trace

REQUEST_TIMEOUT_S = 5.0


async def run_workload(workload: ServiceWorkload, trace: Trace, seed: int) -> None:
    """Run steps until SIGTERM, which follows the heal. Then check the invariant, and trace the result."""
    is_healed, numbers, stats, finding = asyncio.Event(), count(1), {"steps": 0}, []
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, is_healed.set)

    async def keep_stepping() -> None:
        while not is_healed.is_set():
            await asyncio.wait_for(workload.step(next(numbers)), STEP_LIMIT_S)
            stats["steps"] += 1
            await asyncio.sleep(workload.random.random() * PAUSE_S_MAX)

    workload.random = Random(seed)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)) as workload.http:
        await asyncio.wait_for(workload.setup(), STEP_LIMIT_S)
        trace.write(STEPPING)
        try:
            async with asyncio.TaskGroup() as callers:
                for _ in range(workload.callers):
                    callers.create_task(keep_stepping())
            if (result := await asyncio.wait_for(workload.check(), STEP_LIMIT_S)) is not None:  # type: ignore[func-returns-value]
                raise TypeError(f"check returned {result!r:.80}: use `assert` for the invariant, and return None")
        except Exception as error:  # noqa: BLE001 - any exception of the workload is a finding
            traceback.print_exc()
            finding = describe_error(error.exceptions[0] if isinstance(error, ExceptionGroup) else error)
        await is_healed.wait()  # an early exit would count as a crash
        trace.write(APPLICATION, finding=finding, stats=stats)


def main() -> None:
    """Entry point."""
    role, reference, directory, *arguments = sys.argv[1:]
    os.chdir(directory)
    workload = import_subclass(reference, ServiceWorkload, f"{ServiceWorkload.__module__}.ServiceWorkload")  # type: ignore[type-abstract]
    for name in ("setup", "step", "check"):
        if name in workload.__abstractmethods__ or not iscoroutinefunction(getattr(workload, name)):
            sys.exit(f"{workload.__name__} needs `async def {name}`")
    if role == "workload":
        parser = argparse.ArgumentParser()
        parser.add_argument("--trace", required=True)
        parser.add_argument("--seed", type=int, required=True)
        options = parser.parse_known_args(arguments)[0]
        trace = Trace(os.open(options.trace, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644))
        asyncio.run(run_workload(workload(), trace, options.seed))


if __name__ == "__main__":
    main()
