from collections.abc import AsyncIterator

import pytest

from tests.host.idempotent.accounts import RUNS, Account, Bank, Store


@pytest.fixture
async def bank() -> AsyncIterator[Bank]:
    RUNS.clear()
    async with Bank([Account], hosts=3, store=Store()) as cluster:
        yield cluster
