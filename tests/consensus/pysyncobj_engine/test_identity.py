"""Tests data directory identity, group formation and peer admission."""

from __future__ import annotations

import errno
import random

import msgspec
import pytest

from callboard.consensus.interface import EngineStartError
from callboard.consensus.pysyncobj_engine import identity
from callboard.consensus.pysyncobj_engine.identity import IDENTITY_FILE, Directory, LinkHello, PeerRejected
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, Journal
from harness.simulation.disk import SimDisk, SimulatedCrash

IDS = ("a", "b", "c")


def fresh(replica_id: str, disk: SimDisk | None = None) -> Directory:
    return Directory.open(disk or SimDisk(), replica_id, tuple(other for other in IDS if other != replica_id))


def introduce(one: Directory, other: Directory) -> tuple[bool, bool]:
    """Both hellos cross, as on a link."""
    first, second = one.build_hello(), other.build_hello()
    return other.register_peer(first), one.register_peer(second)


def formed_group() -> tuple[dict[str, SimDisk], dict[str, Directory]]:
    disks = {replica: SimDisk() for replica in IDS}
    group = {replica: fresh(replica, disks[replica]) for replica in IDS}
    for one in IDS:
        for other in IDS:
            if one < other:
                assert introduce(group[one], group[other]) == (False, False)
    return disks, group


def test_a_group_forms_after_all_peers_have_met() -> None:
    disks, group = formed_group()
    assert len({directory.identity.cluster_id for directory in group.values()}) == 1
    assert all(directory.identity.formed for directory in group.values())
    assert all(JOURNAL_FILE in disk.list_files() for disk in disks.values())
    assert introduce(group["a"], group["b"]) == (True, True)


def test_a_late_replica_cannot_form_a_second_group_with_an_empty_one() -> None:
    """b and c formed with a's directory; a loses it; a and an empty c together are a majority, and must not start."""
    _, group = formed_group()
    empty_a, empty_c = fresh("a"), fresh("c")
    introduce(empty_a, empty_c)
    assert not empty_a.identity.formed
    with pytest.raises(PeerRejected):
        group["b"].register_peer(empty_a.build_hello())
    with pytest.raises(PeerRejected):
        group["b"].register_peer(empty_c.build_hello())


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        ("protocol", "http", "not supported"),
        ("version", 1, "not supported"),
        ("replica_id", "d", "not a peer"),
        ("replica_id", "a", "not a peer"),
        ("replicas", ["a", "b", "d"], "configured with group"),
        ("peer_set", 2, "has peer set 2"),
        ("cluster_id", "0" * 32, "is not"),
        ("membership", "0" * 32, "disagrees"),
        ("directory_id", "0" * 32, "lost or swapped"),
    ],
)
def test_unknown_peers_are_rejected(field: str, value: object, reason: str) -> None:
    _, group = formed_group()
    hello: LinkHello = msgspec.structs.replace(group["b"].build_hello(), **{field: value})
    with pytest.raises(PeerRejected, match=reason):
        group["a"].register_peer(hello)
    before = group["a"].identity
    assert group["a"].register_peer(group["b"].build_hello())
    assert group["a"].identity == before


def test_foreign_directories_are_rejected() -> None:
    disks, _ = formed_group()
    with pytest.raises(EngineStartError, match="belongs to replica a, not to b"):
        Directory.open(disks["a"], "b", ("a", "c"))
    with pytest.raises(EngineStartError, match="belongs to the group a, b, c, not to a, b, d"):
        Directory.open(disks["a"], "a", ("b", "d"))


def test_a_directory_without_identity_is_only_new_if_it_is_empty() -> None:
    disks, _ = formed_group()
    disks["a"].remove(IDENTITY_FILE)
    with pytest.raises(EngineStartError, match=f"but no file {IDENTITY_FILE}"):
        fresh("a", disks["a"])
    with pytest.raises(EngineStartError, match="member"):
        fresh("a", SimDisk({"member": b""}))
    with pytest.raises(EngineStartError, match="with --engine etcd"):
        fresh("a", SimDisk({"identity.json": b"", "lease": b""}))
    foreign = SimDisk({"report.tmp": b"precious"})
    with pytest.raises(EngineStartError, match=r"report\.tmp"):
        fresh("a", foreign)
    assert list(foreign.list_files()) == ["report.tmp"]
    assert not fresh("a", SimDisk({"lock": b"", "lost+found": b"", "identity.tmp": b"torn"})).identity.formed


def test_an_identity_that_forgot_the_group_is_rejected_next_to_a_used_journal() -> None:
    disk = SimDisk()
    directory = fresh("a", disk)
    journal = Journal.create(disk, directory.identity.directory_id)
    fresh("a", disk)
    journal.add(b"\x00x", 2, 1)
    journal.sync()
    with pytest.raises(EngineStartError, match="never formed"):
        fresh("a", disk)


def test_every_flipped_bit_of_the_identity_is_detected() -> None:
    disks, _ = formed_group()
    data = disks["a"].read(IDENTITY_FILE)
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 1 << (position % 8)
        with pytest.raises(EngineStartError):
            identity.decode(bytes(damaged))


def test_a_power_cut_at_any_write_while_forming_is_survived() -> None:
    crashed, write = True, 0
    while crashed:
        disks = {replica: SimDisk() for replica in IDS}
        disks["a"].crash_after(write)
        try:
            first = fresh("a", disks["a"])
            for other in ("b", "c"):
                introduce(first, fresh(other, disks[other]))
        except SimulatedCrash:
            write += 1
        else:
            crashed = False
        disks["a"].revive(power_lost=crashed, choice=random.Random(write))
        group = {replica: fresh(replica, disks[replica]) for replica in IDS}
        for one, other in (("a", "b"), ("a", "c"), ("b", "c")):
            introduce(group[one], group[other])
        assert all(introduce(group[one], group[other]) == (True, True) for one, other in (("a", "b"), ("b", "c")))
        assert Journal.open(disks["a"], group["a"].identity.directory_id).last_index == 1
    assert write > 10


def test_a_directory_that_could_not_create_its_journal_is_formed_at_the_next_hello() -> None:
    disk = SimDisk()
    a, b, c = fresh("a", disk), fresh("b"), fresh("c")
    a.register_peer(b.build_hello())
    disk.fault = lambda _operation, name: errno.EMFILE if name.startswith(JOURNAL_FILE) else None
    with pytest.raises(OSError, match="open files"):
        a.register_peer(c.build_hello())
    disk.fault = lambda _operation, _name: None
    a.register_peer(c.build_hello())
    assert a.identity.formed
