"""Runs `callboard agent` and the services beside it as processes."""

import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import override

from harness.cluster.processes import CALLBOARD, REPOSITORY, Process

NAMESPACE = "shards"
COUNTER = REPOSITORY / "impl" / "examples" / "counter"
COUNTER_SHARDS = 12
"""The number of shards in the counter example."""


class AgentProcess(Process):
    """An agent in the namespace `NAMESPACE`.

    Args:
        name: The name of the host, and of the log in `directory`.
        directory: Holds the log.
        options: Options of `callboard agent`, without their dashes. Without `advertise`, the agent only routes.
        environment: Names the cluster and the TLS files.
        command: The service, if the agent is to run it.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        options: Mapping[str, object],
        environment: Mapping[str, str],
        command: Sequence[str] = (),
    ) -> None:
        given = {"namespace": NAMESPACE, **({"name": name} if "advertise" in options else {}), **options}
        words = [*(f"--{option}={value}" for option, value in given.items()), *(("--", *command) if command else ())]
        super().__init__(
            name, [sys.executable, "-m", *CALLBOARD, "agent", *words], directory / f"{name}.log", environment
        )


class ServiceProcess(Process):
    """A user's program. Signals reach its whole process group, because it may be a script or `go run`."""

    address = ""
    """Where it listens."""

    @override
    def send_signal(self, number: signal.Signals) -> None:
        os.killpg(self.pid, number)
