"""Tests data directory identity, group formation and peer admission."""

import errno
import random

import msgspec
import pytest

from callboard.consensus.interface import EngineStartError, LinkCode
from callboard.consensus.pysyncobj_engine import identity
from callboard.consensus.pysyncobj_engine.identity import IDENTITY_FILE, Directory, LinkHello, PeerRejected
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, Journal
from harness.simulation.environment.disk import SimDisk, SimulatedCrash

IDS = ("a", "b", "c")


def open_directory(replica_id: str, disk: SimDisk | None = None) -> Directory:
    return Directory.open(disk or SimDisk(), replica_id, tuple(other for other in IDS if other != replica_id))


def exchange_hellos(one: Directory, other: Directory) -> tuple[bool, bool]:
    """Exchange hellos as a new link does, and return each side's result of `register_peer`."""
    first, second = one.build_hello(), other.build_hello()
    return other.register_peer(first), one.register_peer(second)


def form_group() -> tuple[dict[str, SimDisk], dict[str, Directory]]:
    disks = {replica: SimDisk() for replica in IDS}
    group = {replica: open_directory(replica, disks[replica]) for replica in IDS}
    for one in IDS:
        for other in IDS:
            if one < other:
                assert exchange_hellos(group[one], group[other]) == (False, False)
    return disks, group


def test_a_group_forms_after_all_peers_have_met() -> None:
    disks, group = form_group()
    assert len({directory.identity.cluster_id for directory in group.values()}) == 1
    assert all(directory.identity.formed for directory in group.values())
    assert all(JOURNAL_FILE in disk.list_files() for disk in disks.values())
    assert exchange_hellos(group["a"], group["b"]) == (True, True)


def test_empty_majority_cannot_form_second_group() -> None:
    """Replicas that lose their data directories must not form a new Raft group, even if they are a majority."""
    _, group = form_group()
    empty_a, empty_c = open_directory("a"), open_directory("c")
    exchange_hellos(empty_a, empty_c)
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
    _, group = form_group()
    hello: LinkHello = msgspec.structs.replace(group["b"].build_hello(), **{field: value})
    with pytest.raises(PeerRejected, match=reason):
        group["a"].register_peer(hello)
    before = group["a"].identity
    assert group["a"].register_peer(group["b"].build_hello())
    assert group["a"].identity == before


def test_foreign_directories_are_rejected() -> None:
    disks, _ = form_group()
    with pytest.raises(EngineStartError, match="belongs to replica a, not to b"):
        Directory.open(disks["a"], "b", ("a", "c"))
    with pytest.raises(EngineStartError, match="belongs to the group a, b, c, not to a, b, d"):
        Directory.open(disks["a"], "a", ("b", "d"))


@pytest.mark.parametrize(("replica_id", "peers"), [("c", ("a", "bb")), ("b", ("a", "c")), ("d", ("e", "f"))])
@pytest.mark.parametrize("has_journal", [False, True])
def test_a_directory_that_never_formed_accepts_a_correction(
    replica_id: str, peers: tuple[str, ...], *, has_journal: bool
) -> None:
    crashed, write = True, 0
    while crashed:
        disk = SimDisk()
        mistaken = Directory.open(disk, replica_id, peers).identity
        if has_journal:  # left by a crash during formation
            Journal.create(disk, mistaken.directory_id).close()
        disk.crash_after(write)
        try:
            open_directory("c", disk)
            crashed = False
        except SimulatedCrash:
            write += 1
        disk.revive(power_lost=crashed, choice=random.Random(write))
        a, b, c = open_directory("a"), open_directory("b"), open_directory("c", disk)
        for one, other in ((a, b), (a, c), (b, c)):
            exchange_hellos(one, other)
        assert exchange_hellos(a, c) == (True, True)
        assert c.identity.directory_id != mistaken.directory_id


@pytest.mark.parametrize("changes", [{}, {"peer_set": 2}, {"replicas": ["a", "b", "d"]}])
def test_another_cluster_is_named_and_no_disk_is_blamed(changes: dict[str, object]) -> None:
    (_, production), (_, staging) = form_group(), form_group()
    with pytest.raises(PeerRejected, match="b and a belong to different clusters") as raised:
        staging["a"].register_peer(msgspec.structs.replace(production["b"].build_hello(), **changes))
    assert (raised.value.code, raised.value.changed_replica) == (LinkCode.CLUSTER_MISMATCH, "")


def test_a_directory_without_data_never_blames_one_that_has_formed() -> None:
    leftover = open_directory("a")
    exchange_hellos(leftover, open_directory("b"))
    with pytest.raises(PeerRejected) as raised:
        leftover.register_peer(form_group()[1]["b"].build_hello())
    assert raised.value.changed_replica == "a"


@pytest.mark.parametrize("damage", ["identity", "no identity", "other id", "other list", "other engine"])
def test_refusals_name_a_remedy_and_change_nothing(damage: str) -> None:
    disk = form_group()[0]["a"]
    files = {name: disk.read(name) for name in disk.list_files()}
    files = {
        "identity": {**files, IDENTITY_FILE: b"damaged"},
        "no identity": {JOURNAL_FILE: files[JOURNAL_FILE]},
        "other engine": {"identity.json": b""},
    }.get(damage, files)
    disk = SimDisk(dict(files))
    own, *peers = {"other id": "bac", "other list": "a"}.get(damage, "abc")
    with pytest.raises(EngineStartError, match=r"`callboard (replica|resize) --help`"):
        Directory.open(disk, own, tuple(peers))
    assert {name: disk.read(name) for name in disk.list_files()} == files


def test_nonempty_directory_without_identity_is_rejected() -> None:
    disks, _ = form_group()
    disks["a"].remove(IDENTITY_FILE)
    with pytest.raises(EngineStartError, match=f"but no file {IDENTITY_FILE}"):
        open_directory("a", disks["a"])
    with pytest.raises(EngineStartError, match="member"):
        open_directory("a", SimDisk({"member": b""}))
    with pytest.raises(EngineStartError, match="with --engine etcd"):
        open_directory("a", SimDisk({"identity.json": b"", "lease": b""}))
    foreign = SimDisk({"report.tmp": b"precious"})
    with pytest.raises(EngineStartError, match=r"report\.tmp"):
        open_directory("a", foreign)
    assert list(foreign.list_files()) == ["report.tmp"]
    assert not open_directory("a", SimDisk({"lock": b"", "lost+found": b"", "identity.tmp": b"torn"})).identity.formed


def test_journal_entries_in_a_group_that_never_formed_prevent_startup() -> None:
    disk = SimDisk()
    directory = open_directory("a", disk)
    journal = Journal.create(disk, directory.identity.directory_id)
    open_directory("a", disk)
    journal.add(b"\x00x", 2, 1)
    journal.sync()
    with pytest.raises(EngineStartError, match="never formed"):
        open_directory("a", disk)


def test_every_flipped_bit_of_the_identity_is_detected() -> None:
    disks, _ = form_group()
    data = disks["a"].read(IDENTITY_FILE)
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 1 << (position % 8)
        with pytest.raises(EngineStartError):
            identity.decode(bytes(damaged))


def test_group_formation_survives_power_loss() -> None:
    crashed, write = True, 0
    while crashed:
        disks = {replica: SimDisk() for replica in IDS}
        disks["a"].crash_after(write)
        try:
            first = open_directory("a", disks["a"])
            for other in ("b", "c"):
                exchange_hellos(first, open_directory(other, disks[other]))
        except SimulatedCrash:
            write += 1
        else:
            crashed = False
        disks["a"].revive(power_lost=crashed, choice=random.Random(write))
        group = {replica: open_directory(replica, disks[replica]) for replica in IDS}
        for one, other in (("a", "b"), ("a", "c"), ("b", "c")):
            exchange_hellos(group[one], group[other])
        assert all(exchange_hellos(group[one], group[other]) == (True, True) for one, other in (("a", "b"), ("b", "c")))
        assert Journal.open(disks["a"], group["a"].identity.directory_id).last_index == 1
    assert write > 10


def test_failed_journal_creation_is_retried_at_next_hello() -> None:
    disk = SimDisk()
    a, b, c = open_directory("a", disk), open_directory("b"), open_directory("c")
    a.register_peer(b.build_hello())
    disk.fault = lambda _operation, name: errno.EMFILE if name.startswith(JOURNAL_FILE) else None
    with pytest.raises(OSError, match="open files"):
        a.register_peer(c.build_hello())
    disk.fault = lambda _operation, _name: None
    a.register_peer(c.build_hello())
    assert a.identity.formed
