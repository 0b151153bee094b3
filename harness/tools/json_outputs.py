"""Runs every command that has `-o json` against a real replica and host, and describes the fields that it prints."""

import asyncio
import json
import shlex
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from attrs import evolve
from click.testing import CliRunner
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from callboard.cli.main import main
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.core.state.records import Successor
from callboard.core.state.slot_records import HandoffSettings
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.host import Actor, CallSettings, Host, HostSettings, SqliteStore, method
from callboard.protos.generated import admin_pb2
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings, ServerSettings
from harness.tools.cli_reference import load_commands

WITH_HOST = {
    "actor call": "Lamp a switch",
    "actor list": "Lamp",
    "actor show": "Lamp a",
    "status": "",
    "members": "",
    "lookup": "Lamp a",
    "owners": "Lamp a",
    "handoff": "",
    "weight": "h1 50",
    "cordon": "h1",
    "uncordon": "h1",
    "namespace create": "other",
    "namespace set": "other --balance keys",
    "namespace list": "",
    "namespace take-store": "other",
    "namespace delete": "other",
    "drain": "h1",
    "remove": "h1",
}
"""The arguments of the commands that need only a running cluster, in an order in which each succeeds."""
PATIENT = HandoffSettings(lease_ms=600_000, drain_ms=100, tick_ms=50, failure_timeout_ms=700_000)
TIMEOUT = "--timeout=1m"


class Meter(Actor):
    """An actor that no host serves, so that messages to it stay pending."""

    @method
    async def count(self) -> None:
        """Do nothing."""


class Lamp(Actor):
    """An actor with a reminder and messages for `actor show`, and an endless turn for `cancel`."""

    sends_messages = True

    @method
    async def switch(self) -> None:
        """Set the reminder, and send the messages."""
        await self.context.remind("off", due_ms=3_600_000)
        await self.context.send(Meter, "a").count()
        await self.context.send(Meter, "a", due=timedelta(hours=1)).count()

    @method
    async def glow(self) -> AsyncGenerator[bool]:
        """Report that the turn has begun, and run until it is cancelled."""
        yield True
        await asyncio.Event().wait()

    async def on_reminder(self, name: str, payload: bytes) -> None:
        """Do nothing: `remind` needs a handler."""


def _format_keys(value: object) -> str:
    if isinstance(value, dict):
        return f" {{{', '.join(key + _format_keys(each) for key, each in value.items())}}}"
    return f"[]{_format_keys(value[0] if value else None)}" if isinstance(value, list) else ""


def _describe(printed: dict[str, Any]) -> str:
    """Return the name of the admin reply that has exactly the printed fields, or else the fields themselves."""
    for reply in (each.output_type for each in admin_pb2.DESCRIPTOR.services_by_name["Admin"].methods):
        empty = GetMessageClass(reply)()
        always = MessageToDict(empty, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
        if set(always) <= set(printed) <= set(reply.fields_by_name):
            return f": {reply.full_name}"
    return _format_keys(printed)


@asynccontextmanager
async def _run_replica(directory: Path) -> AsyncIterator[str]:
    """Start an empty cluster, and yield its address."""
    settings = ServerSettings(
        replica_id="r1",
        port=0,
        healthz_port=0,
        metrics_enabled=False,
        host_service=HostServiceSettings(handoff=PATIENT),
        engine=PysyncobjSettings(data_dir=directory, listen_port=0),
    )
    replica = Replica(settings)
    await replica.start()
    try:
        await replica.wait_for_leader_epoch()
        yield f"127.0.0.1:{replica.grpc_port}"
    finally:
        await replica.stop()


async def _collect_outputs(directory: Path) -> dict[str, str]:
    """Return a description of each command's output. Raises RuntimeError if a command prints nothing."""
    outputs = {}
    store = directory / "state.db"
    backup = directory / "backup"

    async def run(command: str, *arguments: str, address: str = "127.0.0.1:1", stdin: bytes = b"") -> None:
        words = [*command.split(), *arguments, "-o", "json"]
        environment = {"CALLBOARD_ADDRESS": address, "CALLBOARD_ACTOR_STORE": str(store)}
        result = await asyncio.to_thread(CliRunner().invoke, main, words, stdin, environment)
        if not result.stdout:
            raise RuntimeError(f"`callboard {shlex.join(words)}` failed: {result.stderr}") from result.exception
        outputs[command] = _describe(json.loads(result.stdout))

    def make_host(name: str, address: str) -> Host:
        settings = HostSettings(linger_ms=0, calls=CallSettings(timeout_ms=600_000))
        return Host(cluster=address, name=name, actors=[Lamp], store=SqliteStore(store), settings=settings)

    async def cancel_moved_turn(address: str) -> None:
        await run("move", "Lamp", "b", "--to=h2", TIMEOUT, address=address)
        async with asyncio.timeout(60):
            while "cancel" not in outputs:
                with suppress(RuntimeError):  # until the previous host has reported the turn
                    await run("cancel", "Lamp", "b", TIMEOUT, address=address)

    async with _run_replica(directory / "first") as address:
        async with make_host("h1", address) as host:
            glowing = host.client.actor(Lamp, "b").glow()
            await anext(glowing)
            async with make_host("h2", address):
                await cancel_moved_turn(address)
                await glowing.aclose()  # `cancel` takes effect only at the next renewal, which can be minutes away
                for command, arguments in WITH_HOST.items():
                    await run(command, *arguments.split(), TIMEOUT, address=address)
        await run("backup", str(backup), TIMEOUT, address=address)
    # Only the backup of a retired group has every field, and only a cluster with a problem has a finding.
    retired = evolve(decode_state(backup.read_bytes()), successor=Successor("next", ("next:50005",)))
    async with _run_replica(directory / "second") as address:
        await run("restore", "-", TIMEOUT, address=address, stdin=encode_state(retired))
    await run("inspect", "-", stdin=encode_state(retired))
    await run("doctor")
    return outputs


def list_json_outputs() -> list[str]:
    """Return one line per command that has `-o json`. Raises KeyError for a command that this module does not run."""
    with TemporaryDirectory() as directory:
        outputs = asyncio.run(_collect_outputs(Path(directory)))
    names = [name for name, command in load_commands().items() if any("-o" in each.opts for each in command.params)]
    return [name + outputs[name] for name in names]
