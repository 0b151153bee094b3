"""Atomic, durable file writes."""

import contextlib
import errno
import os
import stat
import tempfile
from pathlib import Path

import click

from callboard.util import portability


def keeps_content(file: Path) -> bool:
    """Return whether `file` is or would be a regular file, as opposed to a device or pipe."""
    try:
        return file.is_file() or not file.exists()
    except OSError:
        return True  # let the write report the error


def is_standard_output(file: Path) -> bool:
    """Return whether `file` refers to this process's standard output."""
    try:
        return os.path.samestat(file.stat(), os.fstat(1))
    except OSError:
        return False


def require_unused(file: Path) -> None:
    """Raise click.ClickException if `file` is not empty, since it may be the last good backup."""
    with contextlib.suppress(OSError):  # `write_durably` reports inaccessible files
        if file.is_file() and file.stat().st_size:
            raise click.ClickException(f"nothing was changed: {file} exists. Choose another name, or move that file")


def write_durably(file: Path, content: bytes) -> None:
    """Replace `file` atomically, so that a crash leaves either the old or the new content.

    Symbolic links are followed. Devices and pipes are written directly.

    Raises:
        click.ClickException: The file cannot be written.
    """
    try:
        if keeps_content(file):
            # `Path.resolve` would raise RuntimeError on a symlink loop.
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
            portability.sync(handle.fileno())
        Path(name).replace(file)
    except BaseException:
        Path(name).unlink(missing_ok=True)
        raise
    _sync_directory(file.parent)


def _sync_directory(directory: Path) -> None:
    """Sync a directory so that a rename survives power loss."""
    try:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            portability.sync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        # The directory may be writable but not readable, and some file systems cannot sync directories.
        if error.errno not in {errno.EACCES, errno.EINVAL, errno.ENOTSUP}:
            raise
