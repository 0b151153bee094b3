"""Tests that a command pasted from `callboard doctor` acts on the cluster and the namespace that it examined."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.doctor import run
from tests.support.replicas import callboard, join, memory_settings, run_replica

pytestmark = [pytest.mark.process, pytest.mark.slow]


async def test_pasted_command_ignores_the_cluster_and_namespace_of_the_shell(monkeypatch):
    async with run_replica(memory_settings()) as examined, run_replica(memory_settings()) as other:
        places = [(replica, namespace) for replica in (examined, other) for namespace in ("default", "shop")]
        for replica, namespace in places:
            await callboard(replica, "namespace", "create", namespace)
            await join(replica, "127.0.0.1", namespace=namespace)
            await callboard(replica, "cordon", "127.0.0.1", f"--namespace={namespace}")
        monkeypatch.setattr("callboard.cli.doctor.command.HOSTS_MAX", 0)  # these members have no process
        monkeypatch.setenv("CALLBOARD_ADDRESS", f"127.0.0.1:{other.grpc_port}")
        monkeypatch.setenv("CALLBOARD_NAMESPACE", "shop")
        monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)

        report = await run("doctor", "--output=json", f"--address=127.0.0.1:{examined.grpc_port}")
        findings = json.loads(report.stdout)["findings"]
        (command,) = {each["command"] for each in findings if "default are cordoned" in each["what"]}
        await asyncio.to_thread(subprocess.check_call, ["sh", "-c", command])

        listings = [await callboard(replica, "members", f"--namespace={namespace}") for replica, namespace in places]
        assert ["cordoned" in each.output for each in listings] == [False, True, True, True]
