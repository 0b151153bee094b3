"""A host refuses a Python on which isolation would miss stray writes."""

import asyncio
import gc
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from callboard.host import Host, MemoryStore
from callboard.host.runtime.isolation.assumptions import check_python
from tests.support.cart import Cart


@pytest.fixture(autouse=True)
def forget_result() -> Iterator[None]:
    check_python.cache_clear()
    yield
    check_python.cache_clear()


def test_this_python_is_supported() -> None:
    check_python()


@pytest.mark.parametrize(
    ("module", "name", "changed", "expected"),
    [
        (sys, "getrefcount", lambda _: 2, "reference counts"),
        (gc, "get_referents", lambda *_: [], "suspended coroutines, asynchronous generators"),
        (asyncio, "Task", vars(asyncio.tasks)["_PyTask"], "asyncio's tasks"),
        (asyncio, "eager_task_factory", lambda: None, "asyncio's eager tasks"),
    ],
)
@pytest.mark.filterwarnings("ignore:coroutine method")
async def test_host_does_not_start_on_a_changed_python(module: Any, name: str, changed: Any, expected: str) -> None:
    host = Host(actors=[Cart], store=MemoryStore(), cluster="127.0.0.1:1")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(module, name, changed)
        with pytest.raises(ValueError, match=f"internals have changed .*{expected}"):
            await host.start()
