"""Tests the log filter in conftest.py."""

import asyncio

import pytest


@pytest.mark.parametrize(("error", "is_logged"), [(ConnectionResetError, False), (LookupError, True)])
async def test_only_the_reset_of_a_stream_is_dropped(
    error: type[Exception], is_logged: bool, caplog: pytest.LogCaptureFixture
) -> None:
    asyncio.get_running_loop().create_future().set_exception(error("left behind"))
    assert ("left behind" in caplog.text) == is_logged
