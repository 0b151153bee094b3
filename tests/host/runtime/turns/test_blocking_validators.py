"""The validators of arguments, results and state are the application's code, and are interrupted if they block."""

import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated

import msgspec
import pytest

from callboard.host import Actor, ActorFailedError, BadCallError, BusyError, MemoryStore, method, persistent
from callboard.host.runtime.load.interrupts import is_in_actor_code
from callboard.host.runtime.load.running_step import find_step
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute
from tests.support.replicas import make_host, run_replica

BLOCKS: list[bool] = []
"""For each block, whether the signal handler may raise there."""


@pytest.fixture(autouse=True)
def reset() -> Iterator[None]:
    yield
    BLOCKS.clear()


@dataclass
class Address:
    text: str = ""

    def __post_init__(self) -> None:
        """Block on a bad text in a host, and then do what the signal handler does."""
        frame = inspect.currentframe()
        assert frame is not None
        if self.text in {"bad", "swallowed", "replaced"} and (step := find_step(frame)) is not None:
            compute(3_500)
            BLOCKS.append(is_in_actor_code(frame))
            error = step.interrupt(frame)
            if self.text != "swallowed":
                raise error if self.text == "bad" else ValueError("invalid address")


class Profile(Actor):
    address = persistent(Address)

    @method
    async def assign(self, address: Address) -> None:
        self.address = address

    @method(idempotent=timedelta(hours=1))
    async def edit(self, text: str) -> None:
        self.address.text = text

    @method
    async def echo(self, text: str) -> Address:
        address = Address()
        address.text = text
        return address

    @method
    async def read(self) -> str:
        return self.address.text


@pytest.mark.virtual_time
async def test_arguments_that_block_are_rejected_and_then_paused() -> None:
    async with ActorTestCluster([Profile]) as cluster:
        profile = cluster.client.actor(Profile, "a")
        for _ in range(2):
            with pytest.raises(BadCallError, match=r"argument address .*Profile/a.assign \(validation\) blocked"):
                await profile.assign(Address("bad"))
        with pytest.raises(BusyError, match="has blocked the event loop 2 times"):
            await profile.assign(Address("bad"))
        with pytest.raises(BadCallError):
            await cluster.client.call("Profile", "a", "assign", b"\xc1")
        await profile.assign(Address("good"))
        assert (await profile.read(), BLOCKS) == ("good", [True, True])


@pytest.mark.virtual_time
@pytest.mark.parametrize("name", ["edit", "echo"])
async def test_state_or_result_that_blocks_fails_its_turn(name: str) -> None:
    async with ActorTestCluster([Profile]) as cluster:
        profile = cluster.client.actor(Profile, "a")
        await profile.edit("good")
        with pytest.raises(ActorFailedError, match=f"TurnBlockedError.*Profile/a.{name} blocked"):
            await getattr(profile, name)("bad")
        assert (await profile.read(), BLOCKS) == ("good", [True])


@pytest.mark.virtual_time
@pytest.mark.parametrize("text", ["swallowed", "replaced"])
@pytest.mark.parametrize("name", ["assign", "edit", "echo"])
async def test_validator_cannot_hide_its_block(name: str, text: str) -> None:
    async with ActorTestCluster([Profile]) as cluster:
        profile = cluster.client.actor(Profile, "a")
        await profile.edit("good")
        kind, argument = (BadCallError, Address(text)) if name == "assign" else (ActorFailedError, text)
        with pytest.raises(kind, match=f"Profile/a.{name} .*blocked its host's event loop"):
            await getattr(profile, name)(argument)
        assert (await profile.read(), BLOCKS) == ("good", [True])


@pytest.mark.virtual_time
async def test_good_arguments_reset_the_count() -> None:
    async with ActorTestCluster([Profile]) as cluster:
        for actor_id in "abcd":
            with pytest.raises(BadCallError):
                await cluster.client.actor(Profile, actor_id).assign(Address("bad"))
            await cluster.client.actor(Profile, "healthy").assign(Address("good"))


@pytest.mark.slow
async def test_real_host_interrupts_the_pattern_of_an_argument() -> None:
    class Strict(Actor):
        @method
        async def check(self, text: Annotated[str, msgspec.Meta(pattern=r"^(a+)+$")]) -> None: ...

    async with run_replica() as replica, make_host(replica, "h1", Strict, store=MemoryStore()) as host:
        await host.client.actor(Strict, "a").check("a")  # waits for the host's first lease
        with pytest.raises(BadCallError, match="blocked its host's event loop"):
            await host.client.call("Strict", "a", "check", msgspec.msgpack.encode({"text": "a" * 100 + "b"}))
