"""Explains a failed login that is caused by the form of a password or a password file. No text quotes either."""

import os
from codecs import BOM_UTF8
from pathlib import Path
from traceback import walk_tb

from callboard.host.stores.postgres.url import DatabaseUrl


def explain_password_error(error: BaseException, url: DatabaseUrl) -> BaseException | None:
    """Return an error to raise instead of one from `asyncpg.connect`, if the cause is known."""
    import asyncpg

    explained: BaseException | None = None
    is_poolers_refusal = isinstance(error, asyncpg.ProtocolViolationError) and "authentication failed" in str(error)
    if any(frame.f_code.co_name == "_read_password_from_pgpass" for frame, _ in walk_tb(error.__traceback__)):
        text = "the password file must be UTF-8, and each of its lines must be HOST:PORT:DATABASE:USER:PASSWORD"
        explained = asyncpg.InterfaceError(text)
    elif (isinstance(error, asyncpg.InvalidPasswordError) or is_poolers_refusal) and (problem := _find_problem(url)):
        explained = type(error)(f"{error}: {problem}")
    return explained


def _find_problem(url: DatabaseUrl) -> str | None:
    """Check the source of the password, in asyncpg's order of precedence."""
    if "service" in url.parameters:  # its file may have a password too
        return None
    passwords = {"the URL's password": url.parameters.get("password"), "PGPASSWORD": os.getenv("PGPASSWORD")}
    for source, password in passwords.items():
        if password is not None:
            return f"{source} ends with a line break" if password.endswith(("\n", "\r")) else None
    path = url.parameters.get("passfile") or os.getenv("PGPASSFILE") or os.path.expanduser("~/.pgpass")  # noqa: PTH111
    try:
        with Path(path).open("rb") as file:
            if os.fstat(file.fileno()).st_mode & 0o077:
                return f"the password file {path} is ignored, because its group or others have access: give it mode 600"
            if file.read(len(BOM_UTF8)) == BOM_UTF8:
                return f"the password file {path} begins with a byte order mark: save it without one"
    except OSError as error:
        return f"the URL and PGPASSWORD have no password, and the password file {path} is unreadable: {error.strerror}"
    return None
