"""Reading files that users name, which may be the wrong ones, and of any size."""

import errno
from pathlib import Path
from typing import BinaryIO

SMALL_FILE_BYTES_MAX = 1 << 20
"""The size limit for certificates, keys, passwords, tokens and tickets. All public CAs together have about 250 KB."""


def read_file(file: Path, bytes_max: int = SMALL_FILE_BYTES_MAX) -> bytes:
    """Return the content of a file, pipe or device. Raises OSError, also if it has more than `bytes_max` bytes."""
    with file.open("rb") as stream:
        return read_stream(stream, bytes_max)


def read_stream(stream: BinaryIO, bytes_max: int) -> bytes:
    """Return the rest of a stream. Raises OSError, also if it has more than `bytes_max` bytes."""
    content = stream.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise OSError(errno.EFBIG, f"it is larger than the limit of {bytes_max:,} bytes", getattr(stream, "name", None))
    return content
