"""Parameter types of the command line; each error names the flag and the value."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import click

from callboard.core.durations import parse_duration_ms
from callboard.util.addresses import parse_host_port, parse_host_ports

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

REPLICA_ID_LENGTH_MAX = 253
"""The limit of DNS names, because certificates name replicas."""

_TRUE = {"1", "t", "true"}
_FALSE = {"0", "f", "false"}


class GoBoolean(click.ParamType[bool]):
    """true/false as Go's flag package reads them, so that `--tls-enabled=false` works."""

    name = "true|false"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> bool:
        if isinstance(value, bool):
            return value
        text = str(value).lower()
        if text not in _TRUE | _FALSE:
            self.fail(f"{value!r} is not true or false", param, ctx)
        return text in _TRUE


class DurationMs(click.ParamType[int]):
    """A duration such as 8s or 500ms, within bounds; its value is in milliseconds."""

    name = "duration"

    def __init__(self, minimum: str = "0", maximum: str = "1000h") -> None:
        """The default `maximum` fits into the 32 bits that messages have for milliseconds."""
        self.minimum = minimum
        self.maximum = maximum

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        try:
            duration_ms = parse_duration_ms(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if not parse_duration_ms(self.minimum) <= duration_ms <= parse_duration_ms(self.maximum):
            self.fail(f"{value} is out of range: {self.minimum} to {self.maximum} is allowed", param, ctx)
        return duration_ms


class Label(click.ParamType[tuple[str, str]]):
    """KEY=VALUE."""

    name = "key=value"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, str]:
        if isinstance(value, tuple):
            return value
        key, separator, text = str(value).partition("=")
        if not key or not separator:
            self.fail(f"{value} is no KEY=VALUE", param, ctx)
        return key, text


class HostPort(click.ParamType[tuple[str, int]]):
    """host:port; IPv6 addresses in brackets."""

    name = "host:port"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, int]:
        if isinstance(value, tuple):
            return value
        try:
            return parse_host_port(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class ListenHost(click.ParamType[str]):
    """A name or IP address to listen at; empty for the default. Its port is a flag of its own."""

    name = "host"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        host, colon, port = str(value).rpartition(":")
        if colon and port.isdecimal() and (":" not in host or host.endswith("]")):
            self.fail(f"{value} has a port: give {host} here, and {port} by the flag for the port", param, ctx)
        return str(value)


class Addresses(click.ParamType[tuple[str, ...]]):
    """A comma-separated list of host:port."""

    name = "host:port,..."

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        if isinstance(value, tuple):
            return value
        try:
            return parse_host_ports(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Name(click.ParamType[str]):
    """A name of a host, namespace, actor type or actor: anything but nothing."""

    name = "name"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        text = str(value)
        if not text.strip():
            self.fail(f"{text!r} is no name", param, ctx)
        if text.encode(errors="ignore").decode() != text:
            self.fail(f"{text!r} is not UTF-8", param, ctx)
        return text


class ReplicaId(click.ParamType[str]):
    """The id of a replica: it names a directory, and stands in certificates."""

    name = "id"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        problem = find_replica_id_problem(str(value))
        if problem is not None:
            self.fail(problem, param, ctx)
        return str(value)


class NamedAddresses(click.ParamType[tuple[tuple[str, str, int], ...]]):
    """A comma-separated list of id=host:port."""

    name = "id=host:port,..."

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[tuple[str, str, int], ...]:
        if isinstance(value, tuple):
            return value
        entries: list[tuple[str, str, int]] = []
        for item in str(value).split(","):
            name, equals, address = item.strip().partition("=")
            if not equals or not name:
                self.fail(f"{item!r} is not of the form id=host:port", param, ctx)
            try:
                host, port = parse_host_port(address)
            except ValueError as error:
                self.fail(f"{item!r}: {error}", param, ctx)
            problem = find_replica_id_problem(name)
            if problem is not None:
                self.fail(problem, param, ctx)
            if name in {known for known, _, _ in entries}:
                self.fail(f"id {name!r} stands twice in the list", param, ctx)
            for known, *known_address in entries:
                if known_address == [host, port]:
                    self.fail(f"{known!r} and {name!r} have one address, {address}", param, ctx)
            entries.append((name, host, port))
        return tuple(entries)


def find_replica_id_problem(text: str) -> str | None:
    """Return why `text` cannot be the id of a replica, or None if it can."""
    if len(text) <= REPLICA_ID_LENGTH_MAX and re.fullmatch(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?", text):
        return None
    return f"replica id {text!r} is not 1 to {REPLICA_ID_LENGTH_MAX} letters, digits, dots, dashes and underscores"


def stack_decorators(*decorators: Decorator) -> Decorator:
    """Apply `decorators` so that help lists them in the order given."""

    def apply(function: Callable[..., Any]) -> Callable[..., Any]:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return apply
