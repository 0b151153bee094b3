"""Keeps users' text, such as an actor id or a host name, from acting on a terminal, a log or a shell."""

import shlex


def escape_unprintable(text: str) -> str:
    """Return `text` with newlines, other control characters and invisible characters as Python escape sequences.

    Call it where text leaves the process, not where a message is built. A second call changes nothing.
    """
    return text if text.isprintable() else "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def indent_lines(text: str) -> str:
    """Return text of several lines, such as a traceback, escaped and indented: no line can pose as a log entry."""
    return "\n".join(f"  {escape_unprintable(line)}" for line in text.rstrip("\n").split("\n"))


def format_command(command: str, /, *arguments: object, **options: object) -> str:
    """Return a command line that a shell passes on exactly as given. It has only printable characters.

    For example, `format_command("callboard cordon", "web 1", namespace="shop")` returns
    `callboard cordon 'web 1' --namespace shop`.

    Args:
        command: The fixed words at the start. They are not quoted, so they must not come from a user.
        *arguments: Positional arguments. If one starts with a dash, they come last, after `--`.
        **options: Options, with underscores for dashes. Those that are None are left out.
    """
    words = [quote(str(each)) for each in arguments]
    flags = [f"--{name.replace('_', '-')} {quote(str(value))}" for name, value in options.items() if value is not None]
    looks_like_option = any(str(each).startswith("-") for each in arguments)
    return " ".join([command, *flags, "--", *words] if looks_like_option else [command, *words, *flags])


def quote(word: str) -> str:
    """Return one word of a command, quoted for a shell if it needs to be. It has only printable characters."""
    if word.isprintable():
        quoted = shlex.quote(word)
        return f"'{word}'" if quoted.startswith("=") else quoted  # zsh expands =name to a program's path
    # Only $'...' can spell a control character. bash, zsh and POSIX.1-2024 have it. An octal escape ends after three
    # digits, whereas shells disagree on where a hexadecimal one ends.
    return "$'" + "".join(each if each.isprintable() and each not in "\\'" else _to_octal(each) for each in word) + "'"


def _to_octal(character: str) -> str:
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))
