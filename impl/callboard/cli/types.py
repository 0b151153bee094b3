"""Click parameter types whose errors name the flag and the value."""

import re
from collections.abc import Callable
from typing import Any, override

import click

from callboard.core.durations import parse_duration_ms
from callboard.util.addresses import parse_host_port, parse_host_ports

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

REPLICA_ID_LENGTH_MAX = 253
"""The DNS name length limit, since replica ids appear in certificates."""


class Text(click.ParamType[str]):
    """Text that a request or a store can hold. Unlike a path, it must be UTF-8."""

    name = "text"

    @override
    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        text = str(value)
        if text.encode(errors="ignore").decode() != text:
            self.fail(f"{text!r} is not UTF-8", param, ctx)
        return text


class DurationMs(click.ParamType[int]):
    """A bounded duration such as 8s or 500ms, converted to milliseconds."""

    name = "duration"

    def __init__(self, minimum: str = "0", maximum: str = "1000h") -> None:
        """Set the bounds. The default `maximum` fits the protocol's 32-bit millisecond fields."""
        self.minimum = minimum
        self.maximum = maximum

    @override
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
    """A KEY=VALUE pair."""

    name = "key=value"

    @override
    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, str]:
        if isinstance(value, tuple):
            return value
        key, separator, text = Text().convert(value, param, ctx).partition("=")
        if not key or not separator:
            self.fail(f"{value} is not of the form KEY=VALUE", param, ctx)
        return key, text


class HostPort(click.ParamType[tuple[str, int]]):
    """A host:port pair, with IPv6 addresses in brackets."""

    name = "host:port"

    @override
    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, int]:
        if isinstance(value, tuple):
            return value
        try:
            return parse_host_port(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class ListenHost(click.ParamType[str]):
    """A host name or IP address to listen on, without a port. Empty selects the default."""

    name = "host"

    @override
    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        host, colon, port = str(value).rpartition(":")
        if colon and port.isdecimal() and (":" not in host or host.endswith("]")):
            self.fail(f"{value} has a port: pass {host} here and {port} to the matching port flag", param, ctx)
        return str(value)


class Addresses(click.ParamType[tuple[str, ...]]):
    """A comma-separated list of host:port."""

    name = "host:port,..."

    @override
    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        if isinstance(value, tuple):
            return value
        try:
            return parse_host_ports(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Name(Text):
    """The name of a host, namespace, actor type or actor. With `may_be_blank`, it can consist of whitespace."""

    name = "name"

    def __init__(self, *, may_be_blank: bool = False) -> None:
        self._may_be_blank = may_be_blank

    @override
    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        text = str(value)
        if not (text if self._may_be_blank else text.strip()):
            self.fail(f"{text!r} is not a valid name", param, ctx)
        return super().convert(text, param, ctx)


class ReplicaId(click.ParamType[str]):
    """A replica id, which must be usable in directory names and certificates."""

    name = "id"

    @override
    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        problem = find_replica_id_problem(str(value))
        if problem is not None:
            self.fail(problem, param, ctx)
        return str(value)


class NamedAddresses(click.ParamType[tuple[tuple[str, str, int], ...]]):
    """A comma-separated list of id=host:port."""

    name = "id=host:port,..."

    @override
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
                self.fail(f"id {name!r} appears twice in the list", param, ctx)
            for known, *known_address in entries:
                if known_address == [host, port]:
                    self.fail(f"{known!r} and {name!r} have the same address, {address}", param, ctx)
            entries.append((name, host, port))
        return tuple(entries)


def find_replica_id_problem(text: str) -> str | None:
    """Return why `text` is not a valid replica id, or None if it is valid."""
    if len(text) <= REPLICA_ID_LENGTH_MAX and re.fullmatch(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?", text):
        return None
    return f"replica id {text!r} is not 1 to {REPLICA_ID_LENGTH_MAX} letters, digits, dots, dashes and underscores"


def make_boolean_flag(name: str, *, default: bool, text: str, **attributes: Any) -> Decorator:
    """Build a boolean flag that also accepts =true and =false."""
    shown = "true" if default else "false"
    return click.option(
        name,
        is_flag=False,
        flag_value="true",
        default=shown,
        type=click.BOOL,
        metavar="TRUE|FALSE",
        help=text,
        show_default=True,
        **attributes,
    )


def stack_decorators(*decorators: Decorator) -> Decorator:
    """Apply `decorators` so that help lists them in the order given."""

    def apply(function: Callable[..., Any]) -> Callable[..., Any]:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return apply


def _check_command(_context: click.Context, _argument: click.Parameter, command: tuple[str, ...]) -> tuple[str, ...]:
    if command and not command[0]:
        raise click.BadParameter("the program's name is empty: is a shell variable unset?")
    return command


def make_command_argument(*, required: bool) -> Decorator:
    """Build the argument COMMAND: a program to run, and its arguments."""
    return click.argument("command", nargs=-1, required=required, type=click.UNPROCESSED, callback=_check_command)
