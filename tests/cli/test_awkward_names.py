"""Sends generated, awkward names through every command: none may control the terminal or change a suggested command."""

import asyncio
import json
import logging
import os
import random
import re
import subprocess
from contextlib import AsyncExitStack

import click
import pytest
from attrs import evolve
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from callboard.cli.main import load_command, main
from callboard.cli.types import Addresses
from callboard.core.state.slot_records import HostNamespace, HostRecord, StoreOwnership
from callboard.core.state.store_owners import find_changed_store_problem
from callboard.core.state.versions import Policy, Version
from callboard.host import (
    Actor,
    ActorFailedError,
    CallSettings,
    HostSettings,
    ReminderSettings,
    RuntimeLimits,
    SqliteStore,
    method,
    persistent,
)
from callboard.host.stores.base import ActorKey
from callboard.host.stores.fencing import find_fence_error
from callboard.server.console.view import ClusterView
from callboard.server.settings import HostServiceSettings
from harness.cluster.processes import REPOSITORY
from tests.support.doctor import run
from tests.support.replicas import LONG_TIMEOUTS, make_host, memory_settings, run_replica, until

HANDOFF = evolve(LONG_TIMEOUTS, lease_ms=9000, drain_ms=1000, margin_ms=500)  # only renewals report problems
SETTINGS = evolve(memory_settings(), host_service=HostServiceSettings(handoff=HANDOFF))
LIMITS = RuntimeLimits(reminders=ReminderSettings(retry_ms=10))
QUICK = HostSettings(leave_timeout_ms=100, linger_ms=0, calls=CallSettings(timeout_ms=120_000), limits=LIMITS)
SHELL = ["'", '"', ";", "$(true)", "`true`", "\\", "*", "&", "#", "{a,b}", "[bold]", ":smile:", "%s", "{0}", "é"]
SPACES = [" ", "  "]
CONTROLS = ["\x1b]0;title\x07", "\x1b[2J", "\r", "\nFORGED", "\t", "\x7f", "\x9b", "\u202e", "\u2028"]


def make_name(generator, *alphabets):
    """Return a name with all the pieces of the alphabets, in random order, that looks like an option."""
    pieces = [piece for alphabet in alphabets for piece in alphabet]
    return "-" + "".join(generator.sample(pieces, len(pieces)))


def assert_harmless(text, what):
    assert text.replace("\n", "").isprintable(), f"{what}: {text!r}"
    assert "\nFORGED" not in text, f"{what}: {text!r}"


def list_commands(command=main, path=()):
    if not isinstance(command, click.Group):
        return [(path, command)]
    context = click.Context(command)
    names = command.list_commands(context)
    return [each for name in names for each in list_commands(command.get_command(context, name), (*path, name))]


def split_like_a_shell(command):
    printed = subprocess.check_output(["bash", "--norc", "-c", rf"printf '%s\0' {command}"])
    return os.fsdecode(printed).split("\0")[:-1]


class Trial(Actor):
    notes = persistent(list[str])

    @method
    async def start(self) -> str:
        self.notes.append(self.context.actor_id)
        await self.context.remind(self.context.actor_id[:60], due_ms=0)
        return self.context.actor_id

    @method
    async def fail(self) -> None:
        raise ValueError(self.context.actor_id)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        raise ValueError(self.context.actor_id)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_no_command_prints_an_awkward_argument_raw(seed, tmp_path, monkeypatch):
    name = make_name(random.Random(seed), SHELL, SPACES, CONTROLS) + "\udcff" * seed
    monkeypatch.chdir(tmp_path)
    store = SqliteStore("callboard-state.db")
    await store.open()
    await store.close()
    async with run_replica(SETTINGS) as replica:
        address = f"127.0.0.1:{replica.grpc_port}"
        monkeypatch.setenv("CALLBOARD_ADDRESS", address)
        monkeypatch.setenv("CALLBOARD_ACTOR_CALL_TIMEOUT", "10ms")  # no host will come
        await run("namespace", "create", "default")
        # These would otherwise run until they are stopped.
        refusals = {"serve": ["--id=x"], "dev": [f"--port={replica.grpc_port}"], "run": ["--settle=x"]}
        refusals |= {"resize": [f"--to={address}"], "agent": ["--advertise=127.0.0.1:1"]}
        for path, command in list_commands():
            parameters = [each for each in command.params if not isinstance(each.type, Addresses)]
            parameters = [each for each in parameters if not getattr(each, "is_flag", False)]
            for awkward in [*parameters, None]:
                values = {
                    each: name if each is awkward else "1" for each in parameters if each.required or each is awkward
                }
                options = [f"{each.opts[0]}={text}" for each, text in values.items() if isinstance(each, click.Option)]
                arguments = [text for each, text in values.items() if isinstance(each, click.Argument)]
                extra = [name] * 2 if awkward is None else []
                line = *path, *refusals.get(path[0], ()), *options, "--", *arguments, *extra
                assert_harmless((await run(*line)).output, line)
        for line in ([name], [f"-{name}"], ["--", name]):
            assert_harmless((await run(*line)).output, line)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_awkward_names_in_a_cluster_stay_text(seed, tmp_path, monkeypatch, caplog):
    generator = random.Random(seed)
    namespace = make_name(generator, [each for each in SHELL if "$" not in each])  # CALLBOARD_NAMESPACE refuses that
    hosts = [make_name(generator, SHELL, SPACES) for _ in range(2)]
    actor_id = make_name(generator, CONTROLS) + make_name(generator, SHELL, SPACES)  # findings shorten an id
    actor = "--", "Trial", actor_id
    monkeypatch.chdir(tmp_path)

    async def check(*line, code=0):
        result = await run(*line)
        assert result.exit_code == code, (line, result.output)
        assert_harmless(result.output, line)
        return result.output

    async with run_replica(SETTINGS) as replica, AsyncExitStack() as stack:
        monkeypatch.setenv("CALLBOARD_ADDRESS", f"127.0.0.1:{replica.grpc_port}")
        monkeypatch.setenv("CALLBOARD_NAMESPACE", namespace)
        for name in hosts:
            host = make_host(
                replica, name, Trial, namespace=namespace, store=SqliteStore("callboard-state.db"), settings=QUICK
            )
            await stack.enter_async_context(host)
        for each in (actor_id, f"{actor_id}2"):
            await host.client.actor(Trial, each).start()
        with pytest.raises(ActorFailedError):
            await host.client.actor(Trial, actor_id).fail()
        records = [logging.Formatter().format(each) for each in caplog.records if each.exc_info]
        assert any("FORGED" in each for each in records)
        assert_harmless("\n".join(records), "the host's log")

        for line in (["status"], ["members"], ["handoff"], ["namespace", "list"], ["backup", "b"], ["inspect", "b"]):
            await check(*line)
        for line in (["lookup", *actor], ["actor", "show", *actor], ["actor", "call", *actor, "start"]):
            assert "FORGED" in await check(*line)
        await check("actor", "call", *actor, "fail", code=3)
        await check("cancel", *actor, code=1)
        owner = json.loads(await check("lookup", "-o", "json", *actor))["host"]
        await check("move", f"--to={hosts[owner == hosts[0]]}", *actor)
        await check("weight", "--", hosts[0], "2")

        more = (await check("actor", "list", "Trial", "--limit=1")).splitlines()[-1]
        assert split_like_a_shell(more.partition("pass ")[2]) == ["--after", actor_id]
        await check("namespace", "create", "--", f"{namespace}2")
        longer = await check(
            "namespace", "create", "--lease=11m", "--failure-timeout=30m", "--", f"{namespace}2", code=1
        )
        assert split_like_a_shell(longer.partition("run: ")[2].strip())[-1] == f"{namespace}2"

        for name in hosts:
            await check("cordon", "--", name)
        await until(
            lambda: b"FORGED" in generate_latest(replica.metrics.registry), "the leader knows of the failing reminder"
        )
        for family in text_string_to_metric_families(generate_latest(replica.metrics.registry).decode()):
            assert all(text.isprintable() for sample in family.samples for text in sample.labels.values())
        report = await check("doctor", code=1)
        assert "FORGED" in report
        monkeypatch.delenv("CALLBOARD_NAMESPACE")
        commands = re.findall(r"^ +(callboard (?:uncordon|namespace delete) .*)", report, re.MULTILINE)
        assert len(commands) == 2, report
        for command in commands:
            await check(*(await asyncio.to_thread(split_like_a_shell, command))[1:])
        assert list(replica.state.host_namespaces) == [namespace]
        assert "cordoned, draining or leaving" not in await check("handoff")


@pytest.mark.slow
async def test_suggested_commands_hold_in_a_shell_that_sets_another_namespace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with run_replica() as replica, make_host(replica, "web", Trial, settings=QUICK):
        monkeypatch.setenv("CALLBOARD_ADDRESS", f"127.0.0.1:{replica.grpc_port}")
        await run("cordon", "web")
        monkeypatch.setenv("CALLBOARD_NAMESPACE", "shop")
        assert "callboard uncordon web --namespace default\n" in (await run("doctor")).output
        console = ClusterView(replica.group, replica.epochs, replica.engine, replica.system.clock, replica.rejected)
        assert '"callboard remove web --namespace default"' in json.dumps(console.render("default", ""))


@pytest.mark.parametrize("command", ["run", "dev"])
def test_an_empty_program_name_is_a_usage_error(command):
    with pytest.raises(click.BadParameter, match="the program's name is empty"):
        load_command(command).make_context(command, ["--", "", "app.py"])


def test_hints_to_take_a_store_quote_the_namespace():
    name = "a;b"
    namespace = HostNamespace(Policy.EXCLUSIVE, Version(), 4, restored_store_id="sqlite-1")
    host = HostRecord("h", "h:1", ("Trial",), process="p", store_id="sqlite-2", store_floor=StoreOwnership("", 0))
    command = "callboard namespace take-store 'a;b'"
    assert command in str(find_fence_error(ActorKey(name, "Trial", "1"), 1, 0, min_fence=1 << 32))
    assert command in find_changed_store_problem(name, namespace, host, quoted=True)
    assert find_changed_store_problem(name, namespace, host).endswith("take-store a;b"), "the text of `apply` is fixed"


def test_commands_print_only_through_the_functions_that_escape():
    cli = REPOSITORY / "impl/callboard/cli"
    files = [*cli.glob("*.py"), *cli.glob("doctor/*.py")]
    printing = {each.stem for each in files if re.search(r"click\.s?echo\(|(?<![\w.])print\(", each.read_text())}
    assert printing == {"terminal", "main", "dependent"}
