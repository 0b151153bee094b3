"""Tests `callboard dev` and `callboard new` with real processes."""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import aiohttp
import pytest
from attrs import evolve
from click.testing import CliRunner

from callboard import __version__
from callboard.cli.dependent import wrap_command
from callboard.cli.dev_server import deregister_all, is_listening
from callboard.cli.main import main
from callboard.core.state.records import ReplicatedState
from callboard.host import Host, MemoryStore, Router, SqliteStore
from callboard.server.settings import HostServiceSettings
from callboard.server.startup import start_when_possible
from callboard.transport.listener import AddressError
from harness.cluster.processes import DEADLINE_S, REPOSITORY, PortLease
from harness.demo.host import Echo
from harness.tools.docs import extract_blocks
from tests.support.cart import Cart
from tests.support.replicas import LONG_TIMEOUTS, callboard, make_host, memory_settings, run_replica, until
from tests.support.transports import Relay

pytestmark = pytest.mark.process


@contextmanager
def run_in_background(
    directory: Path, *command: str, address: str = "", expected_stderr: str = ""
) -> Iterator[subprocess.Popen[str]]:
    """Run a Python program in `directory`. On exit, send Ctrl-C and match its stderr against `expected_stderr`."""
    environment = _environment(directory) | {"CALLBOARD_ADDRESS": address}
    process = subprocess.Popen(
        wrap_command(sys.executable, *command),
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
        process.send_signal(signal.SIGINT)
        assert re.fullmatch(expected_stderr, process.communicate(timeout=DEADLINE_S)[1])
        assert process.returncode == 0
    finally:
        process.kill()


def _environment(home: Path) -> dict[str, str]:
    return os.environ | {"PYTHONPATH": str(REPOSITORY / "impl"), "XDG_STATE_HOME": str(home)}


def run_to_completion(directory: Path, *command: str) -> subprocess.CompletedProcess[str]:
    """Run a command in an application's folder."""
    environment = _environment(directory.parent)
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


def new_application(directory: Path) -> Path:
    assert CliRunner().invoke(main, ["new", str(directory)]).exit_code == 0
    return directory


def wait_for_output(process: subprocess.Popen[str], pattern: str) -> re.Match[str]:
    """Read the process's output until a line matches `pattern`, and return the match."""
    assert process.stdout is not None
    for line in process.stdout:
        found = re.search(pattern, line)
        if found is not None:
            return found
    raise AssertionError(f"the process exited without printing {pattern}: {process.communicate()[1]}")


@pytest.mark.slow
async def test_a_new_application_runs_on_the_development_server(tmp_path: Path) -> None:
    callboard = ("-m", "callboard.cli.main")
    with run_in_background(tmp_path, *callboard, "dev", "--port=0", "--console-port=0") as server:
        address = wait_for_output(server, r"hosts and routers +(\S+)")[1]
        console = wait_for_output(server, r"console +(\S+)")[1]
        async with aiohttp.ClientSession() as browser, browser.get(f"{console}readyz") as reply:
            assert reply.status == 200

        with run_in_background(tmp_path, *callboard, "new", "shop") as writer:
            assert wait_for_output(writer, r"cd (\S+)")[1] == "shop"
            writer.wait(DEADLINE_S)
        shop = tmp_path / "shop"
        with (
            run_in_background(shop, "app.py", address=address) as first,
            run_in_background(shop, "app.py", address=address) as second,
        ):
            names = {wait_for_output(host, r"(\S+) serves counters")[1] for host in (first, second)}
            assert len(names) == 2
            with run_in_background(shop, "call.py", address=address) as caller:
                assert wait_for_output(caller, r"alice has 2, served by (\S+)")[1] in names


@pytest.mark.slow
async def test_router_survives_a_dev_server_restart(tmp_path: Path) -> None:
    lease = PortLease(1)
    address = f"127.0.0.1:{lease.ports[0]}"
    async with Router(cluster=address) as router:
        for count in (1, 2):
            with run_in_background(tmp_path, "-m", "callboard", "dev", f"--port={lease.ports[0]}", "--console-port=0"):
                async with Host(actors=[Cart], cluster=address, store=SqliteStore(tmp_path / "state.db")):
                    assert await router.client.actor(Cart, "a", timeout_ms=60_000).add() == count
    lease.release()


@pytest.mark.skipif(not (REPOSITORY / ".git").exists(), reason="needs a checkout")
def test_version_of_a_git_checkout_includes_the_commit() -> None:
    reply = CliRunner().invoke(main, ["--version"]).output
    assert re.fullmatch(rf"callboard {re.escape(__version__)}\+[0-9a-f]{{8,}}\n", reply)


COUNTS = """
import asyncio, os, signal
from app import Counter, Host, run

async def main():
    async with Host(listen="127.0.0.1:0", actors=[Counter]) as host:
        count = await host.client.actor(Counter, "alice").add()
        if count == 1:
            os.kill(os.getppid(), signal.SIGKILL)
        if count <= 2:
            os.kill(os.getpid(), signal.SIGKILL)
        asyncio.get_running_loop().call_soon(print, f"alice has {count}")  # once Ctrl-C has its handler
        await host.serve_until_signal()

run(main())
"""
IN_A_TERMINAL = "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))"


@pytest.mark.slow
def test_the_readmes_actor_keeps_its_state_between_runs(tmp_path: Path) -> None:
    (directory := tmp_path / "cart").mkdir()
    (directory / "cart.py").write_text(extract_blocks(REPOSITORY / "README.md")[0])
    command = (
        sys.executable,
        "-m",
        "callboard",
        "dev",
        "--port=0",
        "--console-port=0",
        "--",
        sys.executable,
        "cart.py",
    )
    assert [run_to_completion(directory, *command).stdout for _ in range(2)] == ["2\n", "4\n"]


@pytest.mark.slow
def test_dev_raises_the_feature_level_only_on_request(tmp_path: Path) -> None:
    """All projects share the data directory, and one of them may still use an older release."""
    (directory := tmp_path / "shop").mkdir()
    dev = (sys.executable, "-m", "callboard", "dev", "--port=0", "--console-port=0")
    status = (sys.executable, "-m", "callboard", "status")
    # A directory counts as new, and takes the latest level, until it has had a namespace.
    use = (sys.executable, "-m", "callboard", "namespace", "create", "shop")
    assert run_to_completion(directory, *dev, "--feature-level=1", "--", *use).returncode == 0
    assert "feature level 1" in run_to_completion(directory, *dev, "--", *status).stdout
    assert "feature level 2" in run_to_completion(directory, *dev, "--feature-level=2", "--", *status).stdout


@pytest.mark.slow
def test_dev_hides_production_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`callboard dev` must unset the listen address along with the TLS variables, or a host would be exposed."""
    monkeypatch.setenv("CALLBOARD_TLS_KEY_FILE", "production.key")
    monkeypatch.setenv("CALLBOARD_LISTEN", "0.0.0.0:7301")
    (directory := tmp_path / "shop").mkdir()
    dev = (sys.executable, "-m", "callboard", "dev", "--port=0", "--console-port=0", "--")
    assert (
        run_to_completion(directory, *dev, "sh", "-c", 'echo "[$CALLBOARD_TLS_KEY_FILE$CALLBOARD_LISTEN]"').stdout
        == "[]\n"
    )


@pytest.mark.slow
def test_dev_runs_a_program_and_stops_cleanly_on_ctrl_c(tmp_path: Path) -> None:
    callboard, shop = (sys.executable, "-m", "callboard.cli.main"), new_application(tmp_path / "shop")
    (shop / "counts.py").write_text(COUNTS)
    command = (*callboard, "dev", "--port=0", "--console-port=0", "--", sys.executable, "-u", "counts.py")
    # Actor state must survive when the program is killed, either alone or together with the server.
    assert run_to_completion(shop, *command).returncode == -signal.SIGKILL
    killed = run_to_completion(shop, *command)
    assert killed.returncode == 128 + signal.SIGKILL
    assert killed.stdout == ""
    assert "is dead; deregistered" in killed.stderr

    terminal = subprocess.Popen(
        wrap_command(sys.executable, "-c", IN_A_TERMINAL, *command),
        cwd=shop,
        env=_environment(tmp_path),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert wait_for_output(terminal, "alice has (.)")[1] == "3"
        output, _ = terminal.communicate("\x03", timeout=DEADLINE_S)
        assert output.strip() in {"", "^C"}
        assert terminal.returncode == 0
    finally:
        terminal.kill()


ADDS = """
import os, signal, sys
from app import Counter, Host, run

async def main():
    async with Host(listen=sys.argv[1], cluster=sys.argv[2], actors=[Counter]) as host:
        count = await host.client.actor(Counter, "alice", timeout_ms=60_000).add()
        print("alice has", count, flush=True)
        if count in {3, 4}:
            os.kill(os.getpid(), signal.SIGKILL)

run(main())
"""


@pytest.mark.slow
def test_new_host_does_not_wait_for_previous_lease(tmp_path: Path) -> None:
    """A new host must serve immediately, although the leases of `callboard dev` last two minutes."""
    one, two = new_application(tmp_path / "one"), new_application(tmp_path / "two")
    for shop in (one, two):
        (shop / "adds.py").write_text(ADDS)
    lease, killed = PortLease(1), r"(.* a host is no longer a member .*\n){2}"
    with run_in_background(
        tmp_path, "-m", "callboard.cli.main", "dev", "--port=0", "--console-port=0", expected_stderr=killed
    ) as server:
        address = wait_for_output(server, r"hosts and routers +(\S+)")[1]
        adds = [sys.executable, "adds.py", f"127.0.0.1:{lease.ports[0]}", address]
        # The previous host either used another store, or was killed at the same address.
        for shop, count in ((one, 1), (two, 1), (one, 2), (one, 3), (one, 4), (one, 5)):
            host = run_to_completion(shop, *adds)
            assert host.stdout == f"alice has {count}\n", host.stderr
        second = run_to_completion(
            one, sys.executable, "-m", "callboard", "dev", f"--port={lease.ports[0]}", "--", "true"
        )
        assert second.returncode == 1, "another port must not make another cluster, which would take the stores"
        assert "needs its own --data-dir" in second.stderr
    lease.release()


def has_ended(host: Host, streams: int) -> bool:
    return host._membership.runner.connection.streams_ended == streams


@pytest.mark.slow
async def test_a_dead_host_is_deregistered_after_many_reconnects() -> None:
    settings = evolve(memory_settings(), host_service=HostServiceSettings(slot_bits=4, handoff=LONG_TIMEOUTS))
    async with run_replica(settings) as replica:
        leader = await replica.wait_for_leader_epoch()
        relay = Relay(replica.grpc_port)
        cluster = f"127.0.0.1:{await relay.start()}"
        async with make_host(replica, "h", Echo, cluster=cluster, store=MemoryStore()) as host:
            for ended in range(1, 4):
                relay.reset()
                await until(partial(has_ended, host, ended), "the stream has ended")
                await until(lambda: leader.leader_runners["default"].leases()[0].connected, "the host is back")
            await host.kill()
            await until(lambda: not leader.leader_runners["default"].leases()[0].connected, "its stream has ended")
        # A leader rejects a deregistration on a connection that is older than the host's last one.
        await deregister_all(replica, f"127.0.0.1:{replica.grpc_port}", {})
        assert not replica.state.host_namespaces["default"].members
        await relay.close()


@pytest.mark.slow
async def test_dead_host_check_tolerates_empty_namespace() -> None:
    """`callboard dev` must not crash when it looks for dead hosts in a namespace that has no hosts."""
    observed = list[str]()

    def observe(before: ReplicatedState, after: ReplicatedState) -> None:
        if after.host_namespaces and not any(each.members for each in after.host_namespaces.values()):
            observed.append("removed" if before.host_namespaces else "new")
            with pytest.raises(StopIteration):  # the coroutine returns without suspending
                deregister_all(replica, "127.0.0.1:1", {}).send(None)
            observed.append("fine")

    async with run_replica() as replica:
        replica.state_machine._observers.insert(0, observe)
        async with make_host(replica, "h", Echo, store=MemoryStore()):
            await callboard(replica, "remove", "h")
    assert observed[:4] == ["new", "fine", "removed", "fine"]


async def test_a_paused_host_is_not_considered_dead() -> None:
    """A paused host's port still accepts connections, so `callboard dev` must not deregister the host."""
    with socket.create_server(("127.0.0.1", 0)) as frozen:  # accepts nothing
        address = f"127.0.0.1:{frozen.getsockname()[1]}"
        assert await is_listening(address)
    assert not await is_listening(address)


async def test_dev_does_not_wait_for_busy_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a port is taken, `callboard dev` must pick another one or fail immediately, instead of retrying."""
    monkeypatch.setattr("callboard.server.startup.RETRY_S", 0)
    settings = evolve(memory_settings(), host_service=HostServiceSettings(for_development=True))
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = other.getsockname()[1]
        replica = await start_when_possible(evolve(settings, healthz_port=taken), None)
        await replica.stop()
        assert replica.healthz_port not in (0, taken)
        with pytest.raises(AddressError, match="--port: cannot listen"):
            await start_when_possible(evolve(settings, port=taken), None)


@pytest.mark.slow
def test_generated_application_passes_its_test(tmp_path: Path) -> None:
    shop = new_application(tmp_path / "shop")
    assert "1 passed" in run_to_completion(shop, sys.executable, "-m", "pytest", "-q", "--rootdir=.").stdout
