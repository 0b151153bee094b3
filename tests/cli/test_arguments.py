"""The JSON arguments of `callboard actor call` reach the method as they were typed, or not at all."""

from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TypedDict

import click
import msgspec
import pydantic
import pytest

from callboard.cli.arguments import call_strictly, encode_arguments
from callboard.host import Actor, BadCallError, method, persistent
from callboard.host.actor import methods
from callboard.testing import ActorTestCluster


@dataclass(frozen=True)
class Line:
    sku: str
    count: int = 1


class Options(TypedDict, total=False):
    express: bool


class Address(pydantic.BaseModel):
    city: str = ""
    lines: dict[int, Line] = {}

    @pydantic.model_validator(mode="before")
    @classmethod
    def read_town(cls, fields):
        return {"city": fields["town"]} if "town" in fields else fields


class Open(pydantic.BaseModel, extra="allow"): ...


class Shop(Actor):
    calls = persistent(int)

    @method(idempotent=timedelta(hours=1))
    async def order(
        self,
        lines: frozenset[Line] = frozenset(),
        options: Options | None = None,
        address: Address | None = None,
        extra: Open | None = None,
    ) -> int:
        self.calls += 1
        return self.calls


async def order(cluster, text, key=None):
    call = partial(cluster.client.call, "Shop", "a", "order", idempotency_key=key)
    return msgspec.msgpack.decode(await call_strictly(call, encode_arguments(None, None, text)))


@pytest.mark.parametrize("key", [None, "k"])
async def test_misspelled_nested_field_is_refused(key):
    problems = {
        '{"lines": [{"sku": "a"}, {"sku": "b", "cuont": 5}]}': "lines .* no field 'cuont'; its fields are sku, count",
        '{"options": {"Express": true}}': "Options has no field 'Express'; its fields are express",
        '{"address": {"ctiy": null}}': "Address has no field 'ctiy'",
        '{"address": {"lines": {"1": {"sku": "a", "cuont": 5}}}}': "Line has no field 'cuont'",
        '{"adress": {}}': "unexpected keyword argument 'adress'",
    }
    async with ActorTestCluster([Shop]) as cluster:
        for text, problem in problems.items():
            with pytest.raises(BadCallError, match=problem):
                await order(cluster, text, key)
        accepted = '{"lines": [{"sku": "a"}], "address": {"town": "Oslo"}, "extra": {"any": 1}}'
        assert await order(cluster, accepted, key) == 1


async def test_host_that_cannot_check_runs_the_call_once(monkeypatch, capsys):
    async with ActorTestCluster([Shop]) as cluster:
        with monkeypatch.context() as patched:
            patched.setattr(methods, "STRICT_ARGUMENT", "-unknown to a host of 2.0")
            assert await order(cluster, '{"lines": [{"sku": "a"}]}', "k") == 1
        assert await order(cluster, '{"lines": [{"sku": "a"}]}', "k") == 1, "the request does not count for the key"
    assert capsys.readouterr().err.count("ignores a misspelled nested field") == 1


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('{"a": {"b": 1, "b": 2}}', "'b' is given 2 times"),
        ('{"a": NaN}', "JSON has no NaN"),
        ('{"a": 1e400}', "would be rounded"),
        ('{"a": "\\ud83d"}', "surrogates"),
        ('{"-unset": {}}', "parameter names"),
        ("[" * 100_000, "parameter names"),
    ],
    ids=lambda each: each[:20],
)
def test_ambiguous_json_is_refused(text, problem):
    with pytest.raises(click.BadParameter, match=problem):
        encode_arguments(None, None, text)
