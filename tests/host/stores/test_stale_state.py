"""Tests that an actor reloads state that may differ from the store."""

import pytest

from callboard.host import ActorFailedError
from callboard.testing import ActorTestCluster, settle
from tests.support.store_faults import Cart, StoreFault


async def add_repeatedly(cluster: ActorTestCluster, calls: int) -> list[int | str]:
    """Call `add` repeatedly, and return each call's result or the type of its exception."""
    found: list[int | str] = []
    for _ in range(calls):
        try:
            found.append(await cluster.client.actor(Cart, "a").add())
        except ActorFailedError as error:
            found.append(error.error_type)
    return found


@pytest.fixture(autouse=True)
def reset_deactivations() -> None:
    Cart.ends = []


async def test_lost_commit_response_fails_only_one_call() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("answer lost")) as cluster:
        assert await add_repeatedly(cluster, 3) == ["StoreUnavailableError", 2, 3]
        assert Cart.ends == ["store: BrokenActivationError"], "on_deactivate must run, but must not save"


async def test_changes_of_failed_calls_are_not_written_later() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("works", "fails", "fails", "fails")) as cluster:
        assert await add_repeatedly(cluster, 5) == [1, *["StoreUnavailableError"] * 3, 2]


@pytest.mark.parametrize("last_error", ["fails", "answer lost", "hangs"])
async def test_state_is_reloaded_after_swallowed_store_error(last_error: str) -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("works", last_error)) as cluster:
        cart = cluster.client.actor(Cart, "a")
        assert await cart.add() == 1
        assert await cart.add_and_hide_errors() == -1
        assert await cart.add() == (2 if last_error == "fails" else 3)


async def test_on_deactivate_cannot_save_after_failed_reminder() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("fails")) as cluster:
        with pytest.raises(ActorFailedError, match="StoreUnavailableError"):
            await cluster.client.actor(Cart, "a").add_without_saving()
        await settle()
        assert Cart.ends == ["store: BrokenActivationError"]
        assert await cluster.client.actor(Cart, "a").add() == 1


# -- background tasks and logs ---------------------------------------------------------------------------
