"""The logging flags of `callboard serve`, which are those of Dapr 1.19."""

import logging
import sys
from pathlib import Path
from typing import Any

import click
import structlog

from callboard.cli.log_files import LogFile, QueuedHandler, Rotation
from callboard.cli.logs import LEVELS, configure_logging
from callboard.cli.types import Decorator, make_boolean_flag, stack_decorators

log = structlog.get_logger(__name__)


def _make_limit_flag(name: str, text: str) -> Decorator:
    return click.option(f"--log-file-max-{name}", type=click.IntRange(0), default=0, metavar="N", help=text)


LOG_FLAGS = stack_decorators(
    click.option(
        "--log-level",
        default="info",
        show_default=True,
        type=click.Choice(LEVELS, case_sensitive=False),
        help="Lowest level to log.",
    ),
    make_boolean_flag("--log-as-json", default=False, text="Log one JSON object per line."),
    click.option(
        "--log-outputs", default="", metavar="stdout|stderr|FILE,...", help="Where to log.  [default: stderr]"
    ),
    click.option("--log-file", default="", metavar="FILE", help="Another entry for --log-outputs."),
    _make_limit_flag("size", "Rotate log files at this many MiB.  [default: never, or 100 with one of the next three]"),
    _make_limit_flag("backups", "How many rotated log files to keep.  [default: all]"),
    _make_limit_flag("age", "At a rotation, delete rotated files that are older than this many days."),
    click.option(
        "--log-file-compression",
        type=click.Choice(["none", "gzip"]),
        default="none",
        show_default=True,
        help="Compression of rotated log files.",
    ),
    click.option("--log-timestamp-format", default="", hidden=True),
)


def start_logging(flags: dict[str, Any]) -> None:
    """Configure logging as the flags say.

    Raises:
        click.UsageError: A log file cannot be opened.
    """
    size_mb, backups, age_days = (flags[f"log_file_max_{name}"] for name in ("size", "backups", "age"))
    rotation = Rotation(size_mb, backups, age_days, compresses=flags["log_file_compression"] == "gzip")
    names = {each.strip() for each in (*flags["log_outputs"].split(","), flags["log_file"])} - {""} or {"stderr"}
    files = {Path(each).absolute() for each in names - {"stdout", "stderr"}}
    try:
        queued: list[logging.Handler] = [LogFile(each, rotation) for each in files]
    except OSError as error:
        raise click.UsageError(f"cannot open the log file {error.filename}: {error.strerror}") from None
    if "stdout" in names:
        queued.append(logging.StreamHandler(sys.stdout))
    configure_logging(
        flags["log_level"], as_json=flags["log_as_json"], to_stderr="stderr" in names, others=map(QueuedHandler, queued)
    )
    if flags["log_timestamp_format"]:
        log.warning("flag has no effect", flag="--log-timestamp-format", because="times are always RFC 3339, in UTC")
    if rotation != Rotation() and not files:
        log.warning("log rotation flags have no effect", because="no log file is given")
