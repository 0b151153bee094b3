"""The browser that the console's tests share."""

from collections.abc import Iterator

import pytest

from tests.support.browser import share_browser


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with share_browser(tmp_path_factory.mktemp("chromium")) as address:
        yield address
