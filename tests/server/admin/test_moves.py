"""Tests moving a cluster to a new group of replicas while its hosts keep their slots."""

import asyncio
import sys
from pathlib import Path

import click
import pytest
from attrs import evolve
from click.testing import CliRunner

from callboard.cli import resize
from callboard.cli.admin import AdminClient
from callboard.cli.backup import restore_from
from callboard.cli.errors import RejectedError
from callboard.cli.main import main
from callboard.core.state.commands import CreateHostNamespace, CreateNamespace, DeleteNamespace
from callboard.core.state.versions import Policy
from callboard.host import Actor, MemoryStore, Router, method, supervisor
from callboard.server.admin.mutations import AdminMutations
from callboard.server.replica import Replica
from callboard.transport import Code, StatusError
from harness.cluster.processes import Cluster
from tests.support.replicas import LONG_TIMEOUTS, callboard, make_host, memory_settings, run_replica, until


class Counter(Actor):
    """Counts in memory, so that a new activation would start over."""

    count = 0

    @method
    async def add(self) -> int:
        self.count += 1
        return self.count


async def run_resize(former: Replica, new: Replica, file: Path) -> tuple[int, str]:
    """Run `callboard resize`, and return its exit code and last line of output."""
    result = await callboard(former, "resize", str(file), "--yes", f"--to=127.0.0.1:{new.grpc_port}")
    return result.exit_code, result.output.splitlines()[-1]


def run_restore(file: Path, replica: Replica, successor: str) -> None:
    """Call `restore_from` in a Click context, as the CLI does."""
    with click.Context(click.Command("restore")):
        restore_from(file, AdminClient((f"127.0.0.1:{replica.grpc_port}",), 5000), successor=successor)


@pytest.mark.slow
async def test_resize_keeps_actors_active(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reported: list[tuple[str, ...]] = []
    monkeypatch.setattr(
        supervisor, "report_host", lambda _namespace, _name, _hello, cluster, _tls: reported.append(cluster)
    )
    async with run_replica() as former, run_replica(evolve(memory_settings(), await_restore=True)) as new:
        leader_epoch = await former.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("default", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        router = Router(cluster=f"127.0.0.1:{former.grpc_port}")
        async with make_host(former, "h1", Counter, store=MemoryStore()) as host, router:
            assert await router.client.actor(Counter, "a").add() == 1
            member = former.state.host_namespaces["default"].members["h1"]
            assert await run_resize(former, new, tmp_path / "state") == (
                0,
                f"The new group is serving. To verify: callboard doctor --address 127.0.0.1:{new.grpc_port}",
            )
            address = f"127.0.0.1:{new.grpc_port}"
            await until(
                lambda: host._membership.runner.connection.address == address and host._membership.runner.connected,
                "the host follows",
            )
            await until(
                lambda: router._watch.watched is not None and router._watch.watched.replica == address,
                "the router follows",
            )
            assert await router.client.actor(Counter, "a").add() == 2, "the actor was reactivated"
            assert new.state.host_namespaces["default"].members["h1"] == member

            assert host._membership.runner.protocol.incarnation == member.incarnation
            await until(lambda: reported[-1][0] == address, "callboard run would deregister with the new group")
            moved = f"the cluster moved into another group of replicas: {address}"
            assert former.explain_not_ready() == moved
            rejected = await callboard(former, "namespace", "create", "other")
            assert (rejected.exit_code, moved in rejected.output) == (3, True)
            examined = await callboard(former, "doctor")
            assert "This replica group is retired" in examined.output
            stale = await callboard(former, "backup", str(tmp_path / "hourly"))
            assert (stale.exit_code, f"use --address {address}" in stale.output) == (1, True)
            assert (await callboard(new, "backup", str(tmp_path / "next"))).exit_code == 0
            code, text = await run_resize(former, new, tmp_path / "state")
            assert code == 1
            assert "is in use. If an earlier run moved the cluster there, the move is complete" in text


async def test_resize_tolerates_wrong_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_replica() as former, run_replica(evolve(memory_settings(), await_restore=True)) as new:
        leader_epoch = await former.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("default", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        await new.wait_for_leader_epoch()
        monkeypatch.setattr("time.time_ns", lambda: 2**31 * 10**9)
        code, text = await run_resize(former, new, tmp_path / "state")
        assert code == 0, text


@pytest.mark.slow
async def test_failed_resize_reports_whether_group_retired(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_replica() as former, run_replica(evolve(memory_settings(), await_restore=True)) as new:
        leader_epoch = await former.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("default", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        with monkeypatch.context() as patched:
            patched.setattr("tempfile.TemporaryFile", lambda **_: Path("/dev/full").open("wb"))  # noqa: SIM115
            code, text = await run_resize(former, new, tmp_path / "state")
        assert (code, "No space left" in text, former.state.successor) == (1, True, None)
        code, text = await run_resize(former, new, tmp_path / ("n" * 250))  # its temporary name is too long
        assert (code, "The old group is retired" in text) == (3, True), text
        with monkeypatch.context() as patched:
            patched.setattr("callboard.server.admin.service.RESTORE_BYTES_MAX", 5)
            code, text = await run_resize(former, new, tmp_path / "state")
        assert (code, "The old group is retired" in text) == (3, True), text
        assert (await run_resize(former, new, tmp_path / "state"))[0] == 0


@pytest.mark.slow
async def test_restoring_resize_file_starts_new_generation(tmp_path: Path) -> None:
    """Restoring the state that a cluster resize saved must not reuse table versions or fencing tokens."""
    awaiting = evolve(memory_settings(), await_restore=True)
    async with run_replica() as former, run_replica(awaiting) as new, run_replica(awaiting) as third:
        leader_epoch = await former.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("default", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        failed = await run_resize(former, new, tmp_path / "nowhere" / "state")
        assert failed[0] == 1
        assert "cannot write" in failed[1]
        assert former.state.successor is None, "the group retired although its state could not be saved"
        assert (await run_resize(former, new, tmp_path / "state"))[0] == 0
        assert "moved to" in CliRunner().invoke(main, ["inspect", str(tmp_path / "state")]).output
        rejected = await run_resize(former, third, tmp_path / "other")
        assert rejected[0] != 0
        assert "the cluster moved into another group of replicas" in rejected[1]
        assert (await callboard(third, "restore", str(tmp_path / "state"))).exit_code == 0
        assert third.state.generation > new.state.generation


@pytest.mark.slow
async def test_interrupted_resize_resumes_only_in_successor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An interrupted resize must be resumable from its saved state, but only on the replicas that it was moving to."""
    # The response to `EndGroup` is lost, and the former replicas stop. All namespaces were deleted beforehand, so the
    # state is empty but not new.
    end, asked, file = AdminMutations.end_group, [], tmp_path / "state"

    async def lose_first_reply(self: AdminMutations, successor: str, addresses: tuple[str, ...]) -> None:
        await end(self, successor, addresses)
        asked.append(successor)
        if len(asked) == 1:
            raise StatusError(Code.UNAVAILABLE, "the leader was lost")

    monkeypatch.setattr(AdminMutations, "end_group", lose_first_reply)
    awaiting = evolve(memory_settings(), await_restore=True)
    async with run_replica(awaiting) as new, run_replica(awaiting) as third:
        async with run_replica() as former:
            leader_epoch = await former.wait_for_leader_epoch()
            await leader_epoch.proposer.propose(CreateNamespace("sidecars"))
            await leader_epoch.proposer.propose(DeleteNamespace("sidecars"))
            with monkeypatch.context() as interrupted:
                interrupted.setattr(resize, "restore_from", lambda *_, **__: sys.exit(130))
                assert (await run_resize(former, new, file))[0] == 130
            assert asked == [new.state.awaiting] * 2
        with pytest.raises(RejectedError, match="not the retired group's successor"):
            await asyncio.to_thread(run_restore, file, third, new.state.awaiting)
        assert third.state.is_new
        assert (await run_resize(former, new, file))[0] == 0
        assert new.state.deleted == former.state.deleted


@pytest.mark.slow
async def test_resize_to_remote_group_rejects_loopback_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A resize to remote replicas must fail if a host advertises a loopback address, which they would reject."""
    monkeypatch.setattr(resize, "_wait_for_successor", lambda _: "new")
    for remote_step in ("_require_all", "_require_level", "restore_from"):
        monkeypatch.setattr(resize, remote_step, lambda *_, **__: None)
    async with run_replica(memory_settings()) as former, make_host(former, "beside", Counter, store=MemoryStore()):
        result = await callboard(former, "resize", str(tmp_path / "last"), "--yes", "--to=a.test:1,b.test:1,c.test:1")
        assert "host beside advertises 127.0.0.1:" in result.output
        assert former.state.successor is None


@pytest.mark.slow
async def test_resize_requires_all_new_replica_addresses(tmp_path: Path) -> None:
    new = Cluster(3, directory=tmp_path)
    for server in new.servers:
        server.command.append("--await-restore")
    try:
        new.start()
        async with run_replica(memory_settings()) as former:
            result = await callboard(former, "resize", str(tmp_path / "last"), "--yes", f"--to={new.addresses[0]}")
            assert "--to omits replica-2, replica-3" in result.output
            assert former.state.successor is None
    finally:
        await new.close()
