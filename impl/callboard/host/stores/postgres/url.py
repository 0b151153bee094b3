"""Parses the URL of `PostgresStore`.

libpq, asyncpg and urllib split an unescaped password in different places, which can turn a part of it into a host name
or an error message. So only this module reads the URL, it rejects what is ambiguous, and asyncpg receives the parts.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import unquote

from attrs import field, frozen

from callboard.util.validation import SettingError

_INVALID = (
    "dsn is not a valid database URL: in a password, write @ as %40, / as %2F, ? as %3F, # as %23 and % as %25, and "
    "likewise in a user name; a port is a number up to 65535; parameters look like ?name=value&name=value"
)
"""Quotes nothing, because any part of an invalid URL may belong to the password."""
_INVALID_AFTER_PASSWORD = (
    "dsn has a password parameter that contains +, or is followed by an invalid parameter: in a password, write & as "  # noqa: S105
    "%26 and + as %2B. Put it last to see which parameter is invalid"
)
_URL = re.compile(
    r"(?:(?P<user>[^:@/?#]*)(?::(?P<password>[^@/?#]*))?@)?"
    r"(?P<servers>[^@/?#]*)(?:/(?P<dbname>[^@?#]*))?(?:\?(?P<query>[^@#]*))?"
)
_SERVER = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<host>/.*?|[\w.-]*))(?::(?P<port>[0-9]*))?")

_SECRETS = ("password", "sslpassword")
_FILES = ("sslrootcert", "sslcert", "sslkey", "sslcrl")
_TEXTS = ("host", "port", "user", "dbname", "service", "passfile", "krbsrvname")
_SESSION_SETTINGS = ("application_name", "options", "search_path")
_TLS_VERSIONS = ("TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3")
_ALREADY_MET = {
    "channel_binding": ("prefer", "disable"),
    "client_encoding": ("UTF8", "utf8", "UTF-8", "utf-8"),
    "gssencmode": ("prefer", "disable"),
    "keepalives": ("1",),
    "load_balance_hosts": ("disable",),
    "pgbouncer": ("true", "false"),
    "sslsni": ("1",),
    "target_session_attrs": ("read-write", "primary", "any"),
}
"""Parameters that asyncpg does not get, with the values that the store satisfies anyway."""
_CHOICES = {
    "gsslib": ("gssapi", "sspi"),
    "ssl_max_protocol_version": _TLS_VERSIONS,
    "ssl_min_protocol_version": _TLS_VERSIONS,
    "sslmode": ("disable", "allow", "prefer", "require", "verify-ca", "verify-full"),
    "sslnegotiation": ("postgres", "direct"),
    **_ALREADY_MET,
}


@frozen
class Server:
    """A server's address. asyncpg fills in a missing part, from the service file or its defaults."""

    host: str | None
    port: int | None

    def __str__(self) -> str:
        host = self.host or "localhost"
        is_ipv6 = ":" in host and not host.startswith("/")
        return f"{f'[{host}]' if is_ipv6 else host}:{self.port or 5432}"


@frozen
class DatabaseUrl:
    """The parts of a database URL.

    Attributes:
        servers: At least one, in the URL's order.
        connect_timeout_ms: The timeout for connecting to one server, or 0 if the URL has none.
        parameters: Everything else, including the credentials, under libpq's names.
    """

    servers: tuple[Server, ...]
    connect_timeout_ms: int
    parameters: Mapping[str, str] = field(repr=False)

    def __str__(self) -> str:
        database = f"/{self.parameters['dbname']}" if "dbname" in self.parameters else ""
        return f"postgresql://{','.join(map(str, self.servers))}{database}"


def parse_url(dsn: str) -> DatabaseUrl:
    """Return the parts of a URL in libpq's format. No error contains a part of the password.

    Raises:
        TypeError: `dsn` is not a string.
        SettingError: The URL is invalid or ambiguous, or asks for something that the store cannot do.
    """
    if not isinstance(dsn, str):
        raise TypeError(f"dsn is {type(dsn).__name__}, not a str such as 'postgresql://user@host/database'")
    parts = _URL.fullmatch(_remove_scheme(dsn.strip()))
    if parts is None or not parts[0].isprintable():
        raise SettingError(_INVALID)
    encoded = {name: parts[name] for name in ("user", "password", "dbname")} | {"host": parts["servers"]}
    parameters = {name: _decode(name, text) for name, text in encoded.items() if text}
    _add_query(parameters, parts["query"] or "")
    defaults = {} if "service" in parameters else os.environ  # a service file takes precedence over the environment
    hosts, ports = (parameters.pop(name, defaults.get(f"PG{name.upper()}", "")) for name in ("host", "port"))
    timeout_ms = int(parameters.pop("connect_timeout", 0)) * 1000
    needed = {name: value for name, value in parameters.items() if name not in _ALREADY_MET}
    return DatabaseUrl(_parse_servers(hosts, ports), timeout_ms, needed)


def _remove_scheme(dsn: str) -> str:
    if found := re.match(r"postgres(?:ql)?(\+\w+)?://", dsn, re.IGNORECASE):
        if found[1]:
            raise SettingError(f"dsn begins with {found[0][:-3]!r}, as for SQLAlchemy: remove {found[1]}")
        return dsn[found.end() :]
    if found := re.match(r"([\w+]{1,20}):", dsn):
        raise SettingError(f"dsn begins with {found[1]!r}, not with postgresql://")
    raise SettingError("dsn is not a URL such as postgresql://user@host/database")


def _decode(name: str, text: str) -> str:
    value = unquote(text, errors="surrogateescape")  # a UnicodeDecodeError would hold the password
    is_misencoded = re.search(r"%(?![0-9A-Fa-f]{2})", text) or re.search(r"[\0\udc80-\udcff]", value)
    # After a mistyped separator, the password would be part of a value that messages quote.
    if is_misencoded or (name not in _SECRETS and "password=" in value.lower()):
        raise SettingError(_INVALID)
    return value


def _add_query(parameters: dict[str, str], query: str) -> None:
    may_be_secret = False
    for pair in filter(None, query.split("&")):
        name, equals, text = pair.partition("=")
        name = "dbname" if name == "database" else name
        value = _decode(name, text.replace("+", " "))
        if name in _SECRETS and "+" in text:  # libpq keeps it, but `urlencode` means a space
            raise SettingError(_INVALID_AFTER_PASSWORD)
        if problem := _find_problem(name, value, parameters) if equals else _INVALID:
            raise SettingError(_INVALID_AFTER_PASSWORD if may_be_secret else problem)
        parameters[name] = value
        may_be_secret |= name in _SECRETS


def _find_problem(name: str, value: str, earlier: Mapping[str, str]) -> str | None:
    # libpq would use the later value, and asyncpg the earlier one.
    hosts = value if name == "host" else earlier.get("host", "")
    has_port = name == "port" or "port" in earlier
    if name in earlier or (has_port and re.search(r":[0-9]+(,|$)", hosts)):
        return f"dsn sets {name if name in earlier else 'port'} twice: remove one"
    if name in _CHOICES:
        is_valid = value in _CHOICES[name]
        expected = " or ".join(_CHOICES[name])
    elif name in _FILES:  # otherwise a host would retry it as if the server were down
        is_valid = os.access(value, os.R_OK) and Path(value).is_file()
        expected = "the path of a readable file"
    elif name == "ssl":  # without a replacement, the connection could fall back to plaintext
        return "dsn has the unsupported parameter 'ssl': use sslmode=verify-full or sslmode=require instead"
    elif name == "connect_timeout":
        is_valid = bool(re.fullmatch(r"[0-9]{1,6}", value))
        expected = "a whole number of seconds"
    elif name in (*_SECRETS, *_TEXTS, *_SESSION_SETTINGS):
        return None
    else:
        return (
            f"dsn has the unsupported parameter {name!r}: remove it, or pass a server setting as options=-cNAME=VALUE"
        )
    return None if is_valid else f"dsn has {name}={value}, but the store supports only {expected}"


def _parse_servers(hosts: str, ports: str) -> tuple[Server, ...]:
    addresses = hosts.split(",")
    defaults = ports.split(",")
    if len(defaults) == 1:
        defaults *= len(addresses)
    if len(defaults) != len(addresses):
        raise SettingError(f"dsn has {len(defaults)} ports for {len(addresses)} servers")
    servers = []
    for address, default in zip(addresses, defaults, strict=True):
        found = _SERVER.fullmatch(address)
        # An empty item in a list is more likely a stray comma than the wish to send the password to localhost.
        if found is None or (hosts and not address):
            raise SettingError(_INVALID)
        port = found["port"] or default
        if port and not (re.fullmatch(r"[0-9]{1,5}", port) and 0 < int(port) < 65536):
            raise SettingError(_INVALID)
        servers.append(Server(found["ipv6"] or found["host"] or None, int(port) if port else None))
    return tuple(servers)
