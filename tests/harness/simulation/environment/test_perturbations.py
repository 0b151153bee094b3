"""Tests that the perturbed loop preserves asyncio's guarantees, and can cancel a task just as its wait completes."""

import asyncio
from random import Random

import pytest

from harness.simulation.environment.perturbations import Perturbation, Perturbations, PerturbedLoop


def test_callbacks_keep_order_and_timers_are_not_early() -> None:
    random, loop = Random(1), PerturbedLoop()
    loop.perturbations = Perturbations(Random(2), delay_ms=20)
    registered, ran, due_and_fired = list[int](), list[int](), list[tuple[float, float]]()

    def fire(due_s: float) -> None:
        due_and_fired.append((due_s, loop.time()))
        for _ in range(3):
            registered.append(len(registered))
            loop.call_soon(ran.append, registered[-1])

    for due_s in [loop.time() + random.random() for _ in range(500)]:
        loop.call_at(due_s, fire, due_s)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(asyncio.sleep(2))
    assert ran == list(range(1500))
    assert due_and_fired == sorted(due_and_fired)
    assert all(due_s <= fired_s <= due_s + 0.010 for due_s, fired_s in due_and_fired)
    assert loop.perturbations.effective[Perturbation.WAKE_UP]


def test_simulator_can_cancel_a_caller_just_as_its_reply_arrives() -> None:
    loop = PerturbedLoop()
    loop.perturbations.cancel_percent = 100

    async def main() -> None:
        with pytest.raises(TimeoutError), loop.perturbations.cancellable(Perturbation.CALLER):  # noqa: PT012
            reply = loop.create_future()
            loop.call_later(1, reply.set_result, "yours")
            await reply
        assert reply.result() == "yours"
        await asyncio.sleep(1)  # no later wait is cancelled

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(main())
