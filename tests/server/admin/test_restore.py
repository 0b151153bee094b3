"""Tests that backups restore across engines, above every version and fencing token that hosts may have seen."""

import asyncio
import json
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from attrs import evolve
from click.testing import CliRunner
from structlog.testing import capture_logs

from callboard.cli.main import main
from callboard.consensus.interface import EngineStartError, NotApplied
from callboard.core.state.commands import (
    AwaitState,
    BeginRestore,
    CommitBatch,
    CommitHostBatch,
    ConfigureNamespace,
    CreateHostNamespace,
    CreateNamespace,
    TakeStore,
)
from callboard.core.state.records import ReplicatedState, Successor
from callboard.core.state.sidecar_records import SidecarMember, SidecarNamespace, SidecarRecord
from callboard.core.state.slot_records import (
    Balance,
    HighWaterMark,
    HostMark,
    HostNamespace,
    HostRecord,
    OwnedStore,
    StoreOwnership,
)
from callboard.core.state.snapshot import digest, encode_state
from callboard.core.state.store_owners import find_changed_store_problem
from callboard.core.state.versions import Policy, Version
from callboard.host import Host, MemoryStore
from callboard.server.admin import service
from callboard.server.admin.restore import RestoreRejectedError
from callboard.server.group import RESTORE_COMMAND
from callboard.server.replica import Replica
from harness.cluster.processes import DEADLINE_S, wait_until
from tests.support.cart import Cart
from tests.support.replicas import (
    LONG_TIMEOUTS,
    callboard,
    connect_sidecar,
    disk_settings,
    make_host,
    make_report,
    memory_settings,
    run_replica,
    until,
)

HOSTS = tuple(SidecarRecord(f"10.0.{n // 250}.{n % 250}:50002", "shop", ("Cart", "Lamp")) for n in range(600))


async def fill(replica: Replica) -> None:
    """Create two namespaces, one of which has more members than fit in a log entry."""
    assert replica.leader_epoch is not None
    await replica.leader_epoch.proposer.propose(CreateNamespace("default"))
    await replica.leader_epoch.proposer.propose(CreateNamespace("empty"))
    replica.leader_epoch.runners["default"].close("ABORTED", "it would remove members without streams")
    for start in range(0, len(HOSTS), 200):
        await replica.leader_epoch.proposer.propose(
            CommitBatch(replica.leader_epoch.number, "default", HOSTS[start : start + 200])
        )


@pytest.mark.slow
async def test_long_member_list_is_paginated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "LIST_BYTES", 10_000)
    async with run_replica() as replica:
        await fill(replica)
        leader_epoch = await replica.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("carts", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        hosts = tuple(HostRecord(f"h{number:03}", "h:1", ("Cart",), f"p{number}") for number in range(300))
        marks = (HostMark("x", cordoned=True),)
        await leader_epoch.proposer.propose(CommitHostBatch(leader_epoch.number, "carts", hosts, marks=marks))
        listed = json.loads((await callboard(replica, "members", "--output=json")).stdout)
    assert sorted(each["name"] for each in listed["members"]) == sorted(
        [each.name for each in HOSTS] + [each.name for each in hosts]
    )
    assert [each["name"] for each in listed["marked"]] == ["x"]


async def test_inspect_reports_cordons_drains_and_weights() -> None:
    async with run_replica() as replica:
        leader_epoch = await replica.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("carts", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        marks = (HostMark("x", cordoned=True, weight=200), HostMark("y", draining=True))
        await leader_epoch.proposer.propose(CommitHostBatch(leader_epoch.number, "carts", marks=marks))
    backup = encode_state(replica.state)
    assert "x (cordoned, weight 200), y (draining)" in CliRunner().invoke(main, ["inspect", "-"], backup).stdout
    assert "longest lease" in CliRunner().invoke(main, ["inspect", "-"], backup).stdout
    (carts,) = json.loads(CliRunner().invoke(main, ["inspect", "-", "-o", "json"], backup).stdout)["by_namespace"]
    assert carts["marks"][0] == {"name": "x", "cordoned": True, "draining": False, "weight": 200}


@pytest.mark.slow
async def test_backup_rejects_addresses_from_two_clusters(tmp_path: Path) -> None:
    async with (
        run_replica(disk_settings(tmp_path / "one")) as one,
        run_replica(disk_settings(tmp_path / "other")) as other,
    ):
        await fill(one)
        await fill(other)
        for replicas, code in (((one, other), 1), ((one, one), 0)):
            addresses = ",".join(f"127.0.0.1:{each.grpc_port}" for each in replicas)
            command = ["backup", str(tmp_path / "file"), f"--address={addresses}"]
            made = await asyncio.to_thread(CliRunner().invoke, main, command)
            assert (made.exit_code, "different clusters" in made.stderr) == (code, code == 1), made.output
            assert (tmp_path / "file").exists() is (code == 0)
        both = f"--address=127.0.0.1:{one.grpc_port},127.0.0.1:{other.grpc_port}"
        for command in (
            ["namespace", "create", "new"],
            ["restore", str(tmp_path / "file")],
            ["cancel", "Cart", "a"],
            ["resize", str(tmp_path / "last"), "--to=127.0.0.1:1"],
        ):
            rejected = await asyncio.to_thread(CliRunner().invoke, main, [*command, both])
            assert "nothing was changed: the replicas belong to different clusters" in rejected.stderr


async def test_backup_restores_across_engines(tmp_path: Path) -> None:
    async with run_replica(disk_settings(tmp_path / "one")) as source:
        await fill(source)
        before = source.state
        content = encode_state(before)
    async with run_replica(memory_settings(member_grace_ms=60_000)) as target:
        restored = await target.admin.restorer.restore(content, 0)
        assert (restored.namespaces, restored.members) == (2, 600)
        namespace = target.state.namespaces["default"]
        assert {member.host for member in namespace.members.values()} == set(HOSTS)
        assert namespace.version > before.namespaces["default"].version
        assert namespace.version.generation >= int(time.time()) - 60
        assert target.state.epoch > before.epoch
        numbers = [member.incarnation for member in namespace.members.values()]
        assert min(numbers) >= before.next_incarnation, "an incarnation was issued twice"
        report = make_report(HOSTS[0].name, *HOSTS[0].actor_types)
        async with connect_sidecar(target.grpc_port, report) as dapr:
            pushed = await dapr.complete_round(report)
            assert pushed.version == namespace.version.wire, "an unchanged host caused a round after the restore"


async def test_new_leader_warns_about_missing_sidecars() -> None:
    async with run_replica() as source:
        await fill(source)
        content = encode_state(source.state)
    with capture_logs() as lines:
        async with run_replica(memory_settings(member_grace_ms=1)) as target:
            await target.admin.restorer.restore(content, 0)
            await wait_until(lambda: not target.state.namespaces["default"].members, what="sidecars are removed")
    warned = [each for each in lines if each["log_level"] == "warning" and each.get("namespace") == "default"]
    assert sum(each["count"] for each in warned) == len(HOSTS)
    assert min(each.name for each in HOSTS) in warned[0]["hosts"]


async def test_restore_can_be_repeated_only_with_the_same_backup(tmp_path: Path) -> None:
    async with run_replica() as source:
        await fill(source)
        content = encode_state(source.state)
    async with run_replica(disk_settings(tmp_path / "two")) as target:
        first = await target.admin.restorer.restore(content, 0)
        again = await target.admin.restorer.restore(content, 0)
        assert (again.generation, first.restored_before, again.restored_before) == (first.generation, False, True)
        other = encode_state(evolve(source.state, next_session=99))
        with pytest.raises(
            RestoreRejectedError, match="only an empty cluster can be restored; this one has 2 namespaces"
        ):
            await target.admin.restorer.restore(other, 0)


@pytest.mark.parametrize("damage", [b"", b"garbage", None])
async def test_a_damaged_file_is_rejected_and_changes_nothing(damage: bytes | None) -> None:
    async with run_replica() as target:
        content = damage if damage is not None else encode_state(target.state)[:-1]
        before = target.state
        with pytest.raises(RestoreRejectedError, match="the backup cannot be read"):
            await target.admin.restorer.restore(content, 0)
        assert target.state == before


async def test_too_high_generation_error_names_the_flag_or_clock_as_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    # Stores keep fencing tokens as signed 64-bit numbers, with the generation in the upper half.
    async with run_replica() as target:
        with pytest.raises(RestoreRejectedError, match="generation 2147483648, from --at-least-generation, exceeds"):
            await target.admin.restorer.restore(encode_state(ReplicatedState()), 1 << 31)
        monkeypatch.setattr("time.time_ns", lambda: 2**33 * 10**9)
        with pytest.raises(RestoreRejectedError, match=r"generation \d+, from the clock of this replica, exceeds"):
            await target.admin.restorer.restore(encode_state(ReplicatedState()), 0)
        with pytest.raises(EngineStartError, match="the system clock is at 8589934592 s since 1970, beyond"):
            Replica(memory_settings())


async def test_restored_namespaces_wait_for_earlier_leases(tmp_path: Path) -> None:
    settings = evolve(LONG_TIMEOUTS, lease_ms=400_000)
    async with run_replica(disk_settings(tmp_path / "one")) as source:
        leader_epoch = await source.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("carts", Policy.EXCLUSIVE, 5, settings))
        host = HostRecord("h1", "h1:7301", ("Cart",), "p")
        marks = (HostMark("h2", cordoned=True),)
        await leader_epoch.proposer.propose(CommitHostBatch(leader_epoch.number, "carts", (host,), marks=marks))
        await leader_epoch.proposer.propose(ConfigureNamespace("carts", balance=Balance.OFF))
        before = source.state.host_namespaces["carts"]
        content = encode_state(source.state)
    async with run_replica(disk_settings(tmp_path / "two")) as target:
        restored = await target.admin.restorer.restore(content, 0)
        assert (restored.namespaces, restored.members) == (1, 0), "Python hosts should rejoin instead of being restored"
        namespace = target.state.host_namespaces["carts"]
        assert (namespace.settings, namespace.slot_bits, namespace.marks) == (settings, 5, before.marks)
        assert namespace.balance is Balance.OFF
        leader_epoch = await target.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CommitHostBatch(leader_epoch.number, "carts", (host,)))
        namespace = target.state.host_namespaces["carts"]
        assert namespace.version > before.version
        assert min(namespace.grants["Cart"].fences) > max(before.grants["Cart"].fences)
        [earlier_hosts] = namespace.tombstones
        assert set(namespace.grants["Cart"].pending.values()) == {(earlier_hosts,)}, (
            "a slot does not wait for earlier leases"
        )


async def test_restored_namespace_remembers_its_store() -> None:
    original = HostRecord("h1", "h1:7301", ("Cart",), "p", store_id="db", store_floor=StoreOwnership())
    wrong = evolve(original, store_id="other")
    async with run_replica() as source:
        leader_epoch = await source.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("carts", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        await leader_epoch.proposer.propose(CommitHostBatch(leader_epoch.number, "carts", (original,)))
        content = encode_state(source.state)
    async with run_replica() as between:  # no host joins before the next backup
        await between.admin.restorer.restore(content, 0)
        content = encode_state(between.state)
    async with run_replica() as target:
        await target.admin.restorer.restore(content, 0)
        assert find_changed_store_problem("carts", target.state.host_namespaces["carts"], original) is None
        assert "has its state in store db" in str(
            find_changed_store_problem("carts", target.state.host_namespaces["carts"], wrong)
        )
        await (await target.wait_for_leader_epoch()).proposer.propose(TakeStore("carts"))
        assert find_changed_store_problem("carts", target.state.host_namespaces["carts"], wrong) is None


@pytest.mark.slow
async def test_no_host_joins_during_a_restore_even_across_elections(tmp_path: Path) -> None:
    # Runs the whole recovery from the loss of all replicas, while a host and a sidecar keep trying to connect.
    async with run_replica(disk_settings(tmp_path / "one")) as source:
        leader_epoch = await source.wait_for_leader_epoch()
        await leader_epoch.prepare_first_use()
        await fill(source)
        await leader_epoch.proposer.propose(CreateHostNamespace("carts", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        backup, content = source.state, encode_state(source.state)
    settings = evolve(disk_settings(tmp_path / "two"), await_restore=True)
    async with run_replica(settings) as target, AsyncExitStack() as stack:
        host = make_host(target, "h1", Cart, store=MemoryStore(), namespace="carts")
        stack.push_async_callback(host.kill)
        joining = asyncio.ensure_future(host.start())
        await until(lambda: host._membership.has_started, "the host dials")
        awaited = f"waiting for a restore: run or repeat {RESTORE_COMMAND}"
        await assert_all_clients_rejected(target, host, awaited)
        assert target.state.is_new

        # A leader change interrupts the restore after its first steps.
        leader_epoch = await target.wait_for_leader_epoch()
        await leader_epoch.prepare_first_use()
        begin = BeginRestore(digest(backup), backup.generation + 5, backup.epoch, backup.next_incarnation)
        assert (await leader_epoch.proposer.propose(begin)).succeeded
        await until(lambda: target.leader_epoch not in {None, leader_epoch}, "the next epoch")
        leader_epoch = await target.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("carts", Policy.EXCLUSIVE, 4, LONG_TIMEOUTS))
        target.epochs._on_deposed("an election")
        await until(lambda: target.leader_epoch not in {None, leader_epoch}, "the next epoch")
        await assert_all_clients_rejected(target, host, "a restore is not complete; if it was interrupted, repeat")
        assert not target.state.host_namespaces["carts"].members

        assert (await target.admin.restorer.restore(content, 0)).generation == backup.generation + 5
        async with asyncio.timeout(DEADLINE_S):
            await joining
        assert list(target.state.host_namespaces["carts"].members) == ["h1"]
        assert target.explain_not_ready() is None
        assert (await target.admin.restorer.restore(content, 0)).generation == backup.generation + 5
        assert list(target.state.host_namespaces["carts"].members) == ["h1"], (
            "repeating the restore changed the members"
        )
    async with run_replica(settings) as target:
        assert target.group.restore_awaited() is None, "--await-restore blocks a cluster that is already restored"


async def assert_all_clients_rejected(replica: Replica, host: Host, reason: str) -> None:
    """Check that the replica rejects sidecars, hosts and operator commands with this reason."""
    assert str(replica.explain_not_ready()).startswith(reason)
    assert replica.leads()
    assert replica.metrics.registry.get_sample_value("callboard_leading") == 0, (
        "callboard_leading must be 0 so that CallboardNoLeader fires"
    )
    async with connect_sidecar(replica.grpc_port) as dapr:
        status, text = await dapr.read_status()
        assert (status, text.startswith(reason)) == ("UNAVAILABLE", True)
    before = host._membership.runner.connection.streams_ended
    await until(lambda: host._membership.runner.connection.streams_ended > before + 1, "the rejected host dials again")
    assert host._membership.runner.protocol.incarnation == 0
    with pytest.raises(NotApplied, match=reason):
        await (await replica.wait_for_leader_epoch()).leader_runner("carts")
    for command in (
        ("namespace", "create", "carts"),
        ("namespace", "delete", "carts"),
        ("cordon", "h1", "--namespace=carts"),
        ("members",),
        ("lookup", "Cart", "alice", "--namespace=carts"),
        ("handoff",),
        ("backup", "never.backup"),
    ):
        rejected = await callboard(replica, *command)
        assert (rejected.exit_code, rejected.stdout) == (3, ""), command
        assert reason in rejected.stderr, command
    status_shown = await callboard(replica, "status")
    assert status_shown.exit_code == 0
    assert reason in status_shown.stdout


async def test_await_restore_flag_is_ignored_with_existing_data(tmp_path: Path) -> None:
    settings = disk_settings(tmp_path / "one")
    async with run_replica(settings) as replica:
        await fill(replica)
    with capture_logs() as logs:
        async with run_replica(evolve(settings, await_restore=True)) as replica:
            await until(lambda: not replica.state.is_new, "the state is loaded")
    assert not [each for each in logs if "--await-restore" in each["event"]]


SUCCESSOR = Successor("next", ("127.0.0.1:1",))


@pytest.mark.parametrize("index", ["9" * 30, "x"])
async def test_successor_imports_only_claims_that_earlier_releases_can_decode(index: str) -> None:
    store = OwnedStore("db", StoreOwnership(), oldest_claim=(1, index))
    namespace = HostNamespace(Policy.EXCLUSIVE, Version(), stores=(store,))
    backup = ReplicatedState(host_namespaces={"n": namespace}, successor=SUCCESSOR)
    async with run_replica() as replica:
        assert replica.leader_epoch is not None
        await replica.leader_epoch.proposer.propose(AwaitState(SUCCESSOR.group))
        await replica.admin.restorer.restore(encode_state(backup), 0, SUCCESSOR.group)
        assert replica.state.host_namespaces["n"].stores[0].oldest_claim == (1, 2**64 - 1)


@pytest.mark.parametrize(
    "backup",
    [
        ReplicatedState(epoch=2**64 - 1),
        ReplicatedState(next_incarnation=2**64 - 1),
        ReplicatedState(last_backup_ms=-1),
        ReplicatedState(deleted_floor=HighWaterMark(fence=2**64 - 1), successor=SUCCESSOR),
        ReplicatedState(deleted_floor=HighWaterMark(Version(0, 2**32 - 1)), successor=SUCCESSOR),
        ReplicatedState(
            namespaces={
                "n": SidecarNamespace(Version(), {"h": SidecarMember(SidecarRecord("h", "", ("T",), 2**63), 1)})
            }
        ),
    ],
)
async def test_backup_with_a_number_that_would_overflow_is_rejected(backup: ReplicatedState) -> None:
    async with run_replica() as replica:
        with pytest.raises(RestoreRejectedError, match="is not between 0 and"):
            await replica.admin.restorer.restore(encode_state(backup), 0)
        assert replica.state.is_new
