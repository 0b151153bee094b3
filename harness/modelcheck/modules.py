"""Reads and edits the source of TLA+ modules."""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from harness.modelcheck.tlamodule import blank
from harness.modelcheck.tools import TlaError, read_text


def read_whole_text(path: Path) -> str:
    """Return a module's text, followed by the modules that it extends from the same directory."""
    text = read_module(path)
    return text + read_extended_text(text, path.parent)


def read_extended_text(text: str, *directories: Path) -> str:
    """Return the text of all modules in `directories` that a module extends, transitively."""
    texts = [read_module(path) for path in _find_modules_after("EXTENDS", text, directories)]
    return "".join([*texts, *(read_extended_text(each, *directories) for each in texts)])


def search_path(module: Path, library: Path) -> list[Path]:
    """Return the module search path that tla/check uses: the module's directory, then all of `library`."""
    return [module.parent, *sorted({path.parent for path in library.rglob("*.tla")})]


def read_used_modules(module: Path, *directories: Path) -> dict[Path, str]:
    """Read a module and everything in `directories` that it transitively extends or instantiates."""
    texts, waiting = dict[Path, str](), [module]
    while waiting:
        if (path := waiting.pop()) not in texts:
            texts[path] = read_module(path)
            waiting += _find_modules_after("EXTENDS|INSTANCE", texts[path], directories)
    return texts


def names_after(keyword: str, text: str) -> list[str]:
    """Return the names that a module lists after a keyword (a pattern), such as EXTENDS."""
    lists = re.findall(rf"\b(?:{keyword})\s+((?:\w+\s*(?:\([_,\s]*\)\s*)?,\s*)*\w+)", blank(text))
    return re.findall(r"\w+", " ".join(lists))


def _find_modules_after(keyword: str, text: str, directories: Sequence[Path]) -> Iterator[Path]:
    for name in names_after(keyword, text):
        yield from [path for directory in directories if (path := directory / f"{name}.tla").is_file()][:1]


def read_module(path: Path) -> str:
    """Return a module's text up to the closing `====`, where TLC stops reading."""
    text = read_text(path)
    end = re.search(r"(?m)^====(?==*$)", blank(text))
    return text[: end.end() if end else None] + "\n"


def replace_once(text: str, find: str, replace: str) -> str:
    """Return `text` with the single occurrence of `find` replaced.

    Raises:
        TlaError: `find` does not occur exactly once, or equals `replace`.
    """
    count = text.count(find)
    if count != 1:
        raise TlaError(f"the text to find occurs {count} times, must be once: {find!r}")
    if find == replace:
        raise TlaError(f"find and replace are the same: {find!r}")
    return text.replace(find, replace)
