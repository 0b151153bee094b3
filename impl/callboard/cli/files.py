"""Writes files whole or not at all."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import tempfile
from pathlib import Path

import click


def keeps_content(file: Path) -> bool:
    """Whether `file` keeps what is written to it. Devices and pipes do not."""
    try:
        return file.is_file() or not file.exists()
    except OSError:
        return True  # writing fails, and says why


def is_standard_output(file: Path) -> bool:
    """Whether `file` also gets what this process prints, as /dev/stdout does."""
    try:
        return os.path.samestat(file.stat(), os.fstat(1))
    except OSError:
        return False


def require_unused(file: Path) -> None:
    """Raise click.ClickException if writing `file` would destroy its content, which may be the last good backup."""
    with contextlib.suppress(OSError):  # `write_durably` reports a file that cannot be reached
        if file.is_file() and file.stat().st_size:
            raise click.ClickException(f"nothing was changed: {file} exists. Choose another name, or move that file")


def write_durably(file: Path, content: bytes) -> None:
    """Replace `file`, so that after a crash it has its old or its new content, complete.

    A symbolic link stays, and the file that it names is replaced. Devices and pipes get the content.

    Raises:
        click.ClickException: the file cannot be written.
    """
    try:
        if keeps_content(file):
            # `Path.resolve` would raise RuntimeError for a loop of links.
            _replace(Path(os.path.realpath(file)), content)
        else:
            file.write_bytes(content)
    except OSError as error:
        raise click.ClickException(f"cannot write {file}: {error.strerror}") from None


def _replace(file: Path, content: bytes) -> None:
    mode = stat.S_IMODE(file.stat().st_mode) if file.exists() else 0o600
    descriptor, name = tempfile.mkstemp(dir=file.parent, prefix=file.name)
    try:
        with os.fdopen(descriptor, "wb") as handle:
            os.fchmod(descriptor, mode)
            handle.write(content)
            handle.flush()
            os.fsync(handle.fileno())
        Path(name).replace(file)
    except BaseException:
        Path(name).unlink(missing_ok=True)
        raise
    _sync_directory(file.parent)


def _sync_directory(directory: Path) -> None:
    """Write the folder's entries to disk, so that a loss of power cannot undo a rename. Raises OSError."""
    try:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        # A user may write into a folder without being allowed to read it, and some file systems sync no folders.
        if error.errno not in {errno.EACCES, errno.EINVAL, errno.ENOTSUP}:
            raise
