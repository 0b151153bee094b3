"""Tests the check of the Host header, which protects the HTTP ports from DNS rebinding."""

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from callboard.transport.http import check_name


def check(host: str) -> None:
    check_name(make_mocked_request("GET", "/metrics", headers={"Host": host}), ["replica-1.example"])


@pytest.mark.parametrize("name", ["localhost", "replica-1.example", "127.0.0.1", "[::1]"])
def test_own_names_and_addresses_are_accepted(name: str) -> None:
    check(name)
    check(f"{name}:8080")


@pytest.mark.parametrize("name", ["localhost", "replica-1.example", "127.0.0.1"])
@pytest.mark.parametrize("pattern", ["{}.evil.example", "{}evil", "evil{}", "evil.{}"])
def test_name_that_only_contains_an_accepted_one_is_rejected(name: str, pattern: str) -> None:
    with pytest.raises(web.HTTPForbidden):
        check(pattern.format(name))
