"""Generates the guide's command reference from the commands' own help."""

import inspect
import re
from collections.abc import Iterable, Iterator

import click

from callboard.cli.main import COMMANDS, load_command, main

CODE = re.compile(r"`([^`]+)`|((?<![\w-])--[a-z][\w-]*|\$?CALLBOARD_[\w<>]+)")
"""Help is plain text, in which options and environment variables have no backticks."""


def load_commands() -> dict[str, click.Command]:
    """Return all commands by their names, such as "status", "namespace" and "namespace list"."""
    commands = {name: load_command(name) for name in COMMANDS}
    for name, group in list(commands.items()):
        commands |= {f"{name} {word}": inner for word, inner in getattr(group, "commands", {}).items()}
    return commands


def _walk(context: click.Context) -> Iterator[click.Context]:
    """Yield the contexts of all subcommands, in the order of --help."""
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            assert command is not None
            inner = click.Context(command, parent=context, info_name=name)
            yield inner
            yield from _walk(inner)


def _format_text(text: str) -> str:
    """Return help text as one line of Markdown."""
    marked = CODE.sub(lambda found: f"`{found[1] or found[2]}`", " ".join(text.split()))
    # The even parts are outside of backticks, where Markdown would interpret some characters.
    parts = marked.split("`")
    parts[::2] = [re.sub(r"\*|\b_|_\b", r"\\\g<0>", each).replace("<", "&lt;") for each in parts[::2]]
    return "`".join(parts)


def _format_help(command: click.Command) -> Iterator[str]:
    # In click, \f ends the help, and \b begins a preformatted paragraph.
    for paragraph in inspect.cleandoc(command.help or "").partition("\f")[0].strip().split("\n\n"):
        if preformatted := re.fullmatch("(?:\b\n|Example: )(.*)", paragraph, re.DOTALL):
            yield f"```text\n{preformatted[1]}\n```"
        else:
            yield _format_text(paragraph)


def _list_options(context: click.Context) -> list[tuple[str, str]]:
    options = (each for each in context.command.params if isinstance(each, click.Option))
    return [record for option in options if (record := option.get_help_record(context))]


def _format_options(options: Iterable[tuple[str, str]]) -> str:
    return "\n".join(f"- `{name}`: {_format_text(text)}" for name, text in options)


def format_commands() -> str:
    """Return Markdown that describes every command. The options for connecting are described once."""
    root = click.Context(main, info_name="callboard")
    options = {context: _list_options(context) for context in _walk(root)}
    # This command connects to the replicas, and has no options of its own.
    (common,) = (own for context, own in options.items() if context.command_path == "callboard namespace list")
    _summary, *blocks = _format_help(main)
    blocks += [_format_options(_list_options(root)), "## Common options"]
    blocks += ["These apply to the commands that link to them.", _format_options(common)]
    for context, own in options.items():
        usage = " ".join([context.command_path, *context.command.collect_usage_pieces(context)])
        _, *words = context.command_path.split()
        blocks += [f"#{'#' * len(words)} {' '.join(words)}", f"```text\n{usage}\n```", *_format_help(context.command)]
        if set(common) <= set(own):
            specific = _format_options(each for each in own if each not in common)
            blocks += [specific, "Accepts the [common options](#common-options)."]
        else:
            blocks.append(_format_options(own))
    return "\n\n".join(filter(None, blocks))
