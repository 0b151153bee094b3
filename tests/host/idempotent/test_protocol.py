"""The formats of "Idempotent calls" in spec/protocol.md, as another client or release sees them."""

import asyncio

import msgspec
import pytest

from callboard.host import ActivationFailedError, ActorKey, BadCallError, Commit, OutcomeUnknownError
from callboard.host.runtime.turns.keyed_calls import KeyedCall
from callboard.host.stores.entries import EntryRange
from callboard.protos.generated import actors_pb2
from callboard.testing.cluster import NAMESPACE
from tests.host.idempotent.accounts import RUNS, Account, Bank

ACTOR = ActorKey(NAMESPACE, "Account", "a")
NAME = b"callboard:keys\0sk"
encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode


async def call(bank: Bank, key: object, cents: int) -> list[object]:
    return decode(await bank.client.call("Account", "a", "add", encode({"cents": cents, "-key": key})))


async def test_answers_on_the_wire(bank: Bank) -> None:
    assert [await call(bank, ["k", False], 5) for _ in range(2)] == [[0, b"\x05"]] * 2
    assert await call(bank, ["k", False], 6) == [2, b""]
    kind, payload = await call(bank, ["k", True], -9)
    assert (kind, actors_pb2.Failure.FromString(payload).error_type) == (1, "DeclinedError")
    for key in ("k", ["k"], ["", False], ["é" * 128, False], [5, False], None):
        with pytest.raises(BadCallError):
            await call(bank, key, 5)


async def test_unknown_kind_of_answer_is_an_unknown_outcome(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    async def find_answer(self: KeyedCall) -> bool:
        self._turn.result = encode([3, b""])
        return True

    monkeypatch.setattr(KeyedCall, "find_answer", find_answer)
    with pytest.raises(OutcomeUnknownError, match="unknown kind of answer"):
        await bank.account().add(5)


async def test_receipt_in_the_store(bank: Bank) -> None:
    began_ms = bank.clock.wall_ms()
    await bank.account("k").tag({"x", "y"}, {2: "b", 1: "a"})
    (index, nothing), (name, stored) = (await bank.store.read_entries(ACTOR, 1, EntryRange(b"", b"\xff", 9))).items()
    version, (expires_ms, method, digest, kind, payload) = decode(stored[1:])
    assert (name, stored[:1], version, method, kind, payload) == (NAME, b"\xc1", 1, "tag", 0, b"\x01")
    assert digest.hex() == "ba849eef6fd390b8ac7af885c50f7807", "the receipts of every release must match"
    assert 3_629_000 <= expires_ms - began_ms <= 3_631_000, "the period, after the call's deadline"
    assert stored[4:13] == b"\xcf" + expires_ms.to_bytes(8)
    assert (index, nothing) == (b"callboard:expiries\0s%012x" % expires_ms + NAME, b"\xc1\x92\x01\xc0")


@pytest.mark.parametrize("change", ["another field", "another version", "another kind", "corrupt"])
async def test_receipt_of_a_later_release(bank: Bank, change: str) -> None:
    await bank.account("k").add(5)
    stored = (await bank.store.read_entries(ACTOR, 1, EntryRange(NAME, NAME + b"\0", 1)))[NAME]
    _, fields = decode(stored[1:])
    value = {
        "another field": [1, [*fields, b"", "new"]],
        "another version": [2, fields],
        "another kind": [1, [*fields[:3], 9, b""]],
        "corrupt": [1, "text"],
    }[change]
    fence = bank.store._fences[ACTOR]
    await bank.store.commit(Commit(ACTOR, expected_version=1, fence=fence, entries=((NAME, b"\xc1" + encode(value)),)))
    if change == "another field":
        assert await bank.account("k").add(5) == 5
    else:
        with pytest.raises(ActivationFailedError, match="cannot use the receipt of 'k'"):
            await bank.account("k").add(5)
    assert (RUNS["a"], await bank.account("other").add(1)) == (1, 6)


async def test_metrics_count_repeats_and_replayed_answers(bank: Bank) -> None:
    def read(name: str) -> float:
        families = (each for host in bank.hosts.values() for each in host.metrics.collect() if each.name == name)
        return sum(sample.value for family in families for sample in family.samples)

    caller = next(host for name, host in bank.hosts.items() if name != bank.owner(Account, "a"))
    adding = asyncio.create_task(caller.client.actor(Account, "a").add(5))
    await bank.until(lambda: bank.store.commits > 0)
    await bank.kill_owner()
    await adding
    assert (read("callboard_host_call_repeats"), read("callboard_host_replayed_answers")) == (1, 1)
