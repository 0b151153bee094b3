"""Applies `callboard.util.typos` to the options of every command, and to the keys of a configuration file."""

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import click

from callboard.util.typos import describe_typo, find_path_typo, find_typo


def refuse_typos(option: click.Option) -> None:
    """Make `option` check its environment variables and, if it is a path, its flag.

    Any other name on the command line is taken literally, so that what exists under such a name can still be used.
    """
    # A callback would be too late: it receives `Path("")` as ".", and does not run if the conversion fails.
    option.type_cast_value = partial(_cast, option, option.type_cast_value)  # type: ignore[method-assign]


def _cast(option: click.Option, cast: Callable[[click.Context, Any], Any], context: click.Context, value: Any) -> Any:
    source = context.get_parameter_source(option.name or "")
    setting = ""
    if source is click.core.ParameterSource.ENVIRONMENT:
        setting = next(name for name in option.envvar or () if os.environ.get(name))
    elif source is click.core.ParameterSource.COMMANDLINE and _is_path(option):
        setting = option.opts[0]
    # click splits the variable of a repeatable option into words, and a comment shows only in their sequence.
    is_split = isinstance(value, list) and source is click.core.ParameterSource.ENVIRONMENT
    words = value if isinstance(value, list) else [value]
    for text in [*words, " ".join(words)] if is_split else words:
        if setting and isinstance(text, str) and (cause := find_option_typo(option, text, context)):
            raise click.UsageError(describe_typo(setting, text, cause), context)
    return cast(context, value)


def find_option_typo(option: click.Option, text: str, context: click.Context) -> str | None:
    """Return the cause and the remedy if `text` has a typo that changes its meaning as the value of `option`."""
    if isinstance(option.type, click.Path):
        return find_path_typo(text)
    if _is_path(option):  # an empty text selects the default, and a list may have spaces after its commas
        paths = [text] if takes_one_path(option) else [each.strip(" ") for each in text.split(",")]
        return next(filter(None, map(find_path_typo, filter(None, paths))), None)
    if (cause := find_typo(text)) is None:
        return None
    try:
        converted = option.type.convert(text, option, context)
    except click.BadParameter:
        return cause
    if not isinstance(converted, str):  # a number or a list of addresses, which was read as it was meant
        return None
    return f"{cause}. If this exact name is intended, give it on the command line, with {option.opts[0]}"


def takes_one_path(option: click.Option) -> bool:
    """Return whether the value of `option` is a path, and not a list of them or something else."""
    return _is_path(option) and not (option.metavar or "").endswith(",...")


def _is_path(option: click.Option) -> bool:
    return isinstance(option.type, click.Path) or "FILE" in (option.metavar or "")
