"""Turns exceptions into text that is bounded and can be encoded, whatever an application has put into them."""

import traceback
from types import TracebackType

TEXT_BYTES_MAX = 64 * 1024
TRACEBACK_CHARACTERS_MAX = 16 * 1024


def sanitize_text(text: str) -> str:
    """Return `text` as valid Unicode, truncated to TEXT_BYTES_MAX."""
    return text.encode(errors="backslashreplace")[:TEXT_BYTES_MAX].decode(errors="ignore")


def trim_traceback(error: BaseException) -> TracebackType | None:
    """Return an exception's traceback without the leading library frames."""
    step = error.__traceback__
    while step is not None and step.tb_next is not None and _is_library_module(step.tb_frame.f_globals.get("__name__")):
        step = step.tb_next
    return step


def format_traceback(error: BaseException) -> str:
    """Format a traceback without the leading library frames, keeping only the end if it is too long."""
    step = trim_traceback(error)
    try:
        lines = traceback.format_exception(type(error), error, step)
    except Exception:  # noqa: BLE001  # an application's __str__ or __repr__ failed
        lines = traceback.format_tb(step)
    return sanitize_text("".join(lines).rstrip()[-TRACEBACK_CHARACTERS_MAX:])


def _is_library_module(module: str | None) -> bool:
    return module is not None and module.startswith("callboard.host.")
