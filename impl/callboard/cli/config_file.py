"""The TOML configuration file of `callboard serve`."""

from __future__ import annotations

import difflib
import tomllib
from pathlib import Path
from typing import Any

import click


def read_config(context: click.Context, _parameter: click.Parameter, file: Path | None) -> Path | None:
    """Load `file` as the default values of the command's flags.

    Keys are flag names without the leading dashes. Lists become comma-separated values, and tables become
    name=value,...

    Returns:
        `file`, as click requires of an option callback.

    Raises:
        click.UsageError: The file is unreadable, or a key or value is invalid.
    """
    if file is None:
        return None
    try:
        content = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise click.UsageError(f"cannot read {file}: {error.strerror}") from None
    except ValueError as error:  # includes invalid UTF-8
        raise click.UsageError(f"{file} is not valid TOML: {error}") from None
    flags = {
        option.lstrip("-"): parameter
        for parameter in context.command.params
        if isinstance(parameter, click.Option) and parameter.name != "config"
        for option in parameter.opts
    }
    values: dict[str, Any] = {}
    for key, value in content.items():
        if key not in flags:
            near = difflib.get_close_matches(key, flags, 1)
            hint = f"; did you mean {near[0]}?" if near else ""
            raise click.UsageError(f"{file}: `callboard serve` has no flag --{key}{hint}")
        parameter = flags[key]
        assert parameter.name is not None
        if parameter.name in values:
            raise click.UsageError(f"{file}: {key} is given twice, under two names")
        text = _format_value(value)
        if isinstance(parameter.type, click.Path) and text.startswith("~"):
            raise click.UsageError(f"{file}: {key} = {text!r}: ~ is not expanded; use the full path")
        try:
            parameter.type.convert(text, parameter, context)
        except click.BadParameter as error:
            if isinstance(value, dict) and (misplaced := [name for name in value if name in flags]):
                raise click.UsageError(f"{file}: move {', '.join(misplaced)} above the line [{key}]") from None
            raise click.UsageError(f"{file}: {key} = {text!r}: {error.message}") from None
        values[parameter.name] = text
    context.default_map = values
    return file


def _format_value(value: object) -> str:
    """Convert a TOML value to command-line syntax."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list):
        return ",".join(map(_format_value, value))
    if isinstance(value, dict):
        return ",".join(f"{name}={_format_value(each)}" for name, each in value.items())
    return str(value)


CONFIG_FLAG = click.option(
    "--config",
    type=click.Path(path_type=Path),
    is_eager=True,
    callback=read_config,
    help="TOML file with flags; the command line and the environment take precedence.",
)
