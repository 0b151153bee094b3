"""Finds what only a shell would have removed from a setting, or expanded in it.

`docker run --env-file` and `kubectl create configmap --from-env-file` keep quotes and comments, a file from Windows
adds carriage returns, and only a shell expands ~ and $HOME. Namespaces and directories are created on first use, so
such a value would silently name a new, empty one.
"""

import os
import re
from collections.abc import Mapping

_CAUSES = (
    (r"\r", "it has a carriage return: save the file with Unix line endings"),
    (r"[\x00-\x1f]", "it has a control character: remove it, or the backslash that stands for it"),
    (r"[\u200b\u2060\ufeff]", "it has an invisible character: type it again instead of pasting it"),
    (r"\s#", "# does not start a comment here: move the comment to a line of its own"),
    (r"^[\"'`\u2018\u2019\u201c\u201d]", "its quotes would be part of the name: remove them"),
    (r"^\s|\s$", "it begins or ends with a space: remove that"),
    (r"^~", "~ is not expanded: write the full path or name"),
    # The patterns stop at a colon, because a URL's password may contain anything.
    (r"^([^:]*/)?\$[A-Za-z_]|^[^:]*\$[{(]", "variables are not expanded: write the value itself"),
)


def find_typo(text: str) -> str | None:
    """Return why the name `text` is probably not the intended one and how to correct it, or None."""
    return next((cause for pattern, cause in _CAUSES if re.search(pattern, text)), None)


def find_path_typo(text: str) -> str | None:
    """Like `find_typo`, for a path. What already exists is intended, whatever its name."""
    if not text:
        return "it is empty: give a path, or omit the setting"
    if os.path.lexists(text):
        return None
    directory, name = os.path.split(text)
    is_known = text.startswith("/") and os.path.isdir(directory)  # noqa: PTH112  # `Path` would drop a final slash
    return find_typo(f"/{name}" if is_known else text)


def describe_typo(setting: str, text: str, cause: str) -> str:
    """Return the error message for a typo in `setting`. It leaves out a value that may contain a password."""
    return f"{setting}: {cause}" if re.search("://|password=", text) else f"{setting} = {text!r:.200}: {cause}"


def read_variable(environment: Mapping[str, str], name: str, *, is_path: bool = False) -> str:
    """Return the name or path in an environment variable, or an empty string if it is unset.

    Raises:
        ValueError: The value has a typo. The message names the variable, the cause and the remedy.
    """
    text = environment.get(name, "")
    if text and (cause := find_path_typo(text) if is_path else find_typo(text)):
        raise ValueError(describe_typo(name, text, cause))
    return text
