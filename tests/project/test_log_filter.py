"""Tests the log filters in conftest.py.

Without one of them, `ast.parse` fails on Python 3.11.2 if garbage collection logs a failed task during the parse.
"""

from __future__ import annotations

import ast
import asyncio
import gc

import pytest


@pytest.mark.slow
def test_logging_a_task_error_does_not_break_a_running_ast_parse(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        task = asyncio.current_task()  # a cycle, so that only the garbage collector frees the task
        raise LookupError("left behind", task)

    async def leave_a_task() -> None:
        await asyncio.wait([asyncio.create_task(fail())])

    gc.collect(0)  # resets the count of allocations, so that the next collection happens inside of ast.parse
    asyncio.run(leave_a_task())
    ast.parse("x = 1\n" * gc.get_threshold()[0])
    gc.collect()
    assert 'raise LookupError("left behind", task)' in caplog.text


@pytest.mark.parametrize(("error", "is_logged"), [(ConnectionResetError, False), (LookupError, True)])
async def test_only_the_reset_of_a_stream_is_dropped(
    error: type[Exception], is_logged: bool, caplog: pytest.LogCaptureFixture
) -> None:
    asyncio.get_running_loop().create_future().set_exception(error("left behind"))
    assert ("left behind" in caplog.text) == is_logged
