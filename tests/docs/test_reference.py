"""Tests that the reference describes every public name and command, and that it renders as code."""

from __future__ import annotations

import html
import re
from pathlib import Path

import click
import pytest

import callboard.host
import callboard.testing
from callboard.cli.main import MODULES, load_command
from harness.tools.cli_reference import format_commands
from harness.tools.docs import GUIDE, make
from harness.tools.public_api import list_python_names

PUBLIC = {re.split(r"[^\w.]", line)[0] for line in list_python_names()}
VARIABLES = {
    "host": "host.Host",
    "key": "host.OwnedKey",
    "context": "host.ActorContext",
    "client": "host.Client",
    "cluster": "testing.ActorTestCluster",
}
"""The classes of the variables in the guide's examples."""


def strip_tags(markup: str) -> str:
    return html.unescape(re.sub(r"<[^>]+>", "", markup))


def test_every_export_is_listed() -> None:
    exported = {f"{each.__name__}.{name}" for each in (callboard.host, callboard.testing) for name in each.__all__}
    assert not exported - PUBLIC - {name.rpartition(".")[0] for name in PUBLIC}


def test_guide_uses_only_public_members() -> None:
    pages = "\n".join(page.read_text() for page in GUIDE.glob("*.md"))
    found = re.findall(rf"(?:[ (`]|self\.)({'|'.join(VARIABLES)})\.(?!md|py|pem|proto|local)(\w+)", pages)
    assert ("key", "actor") in found
    unlisted = {f"callboard.{VARIABLES[variable]}.{member}" for variable, member in found} - PUBLIC
    assert not unlisted


def test_every_command_and_option_is_listed() -> None:
    _, *parts = re.split(r"^#+ (.*)", strip_tags(format_commands()), flags=re.MULTILINE)
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    commands = [(name, load_command(name)) for name in MODULES]
    for name, command in commands:
        commands += [(f"{name} {word}", inner) for word, inner in getattr(command, "commands", {}).items()]
        text = sections[name].replace("[common options]", sections["Common options"])
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                assert option.opts[0] in text, name


@pytest.mark.slow
def test_site_renders_names_signatures_and_examples(tmp_path: Path) -> None:
    site = make(GUIDE, tmp_path / "guide").parent
    pages = "".join(page.read_text() for page in site.glob("api-*.html"))
    _, *parts = re.split(r'<h2 id="(callboard[\w.]+)"', pages)
    entries = dict(zip(parts[::2], parts[1::2], strict=True))
    # A member has its own heading, or is among the attributes of its class or, like `definite`, of a base class.
    for name in PUBLIC - set(re.findall(r'id="(callboard[\w.]+)"', pages)):
        owner, _, member = name.rpartition(".")
        entry = strip_tags(entries["callboard.host.CallError" if member == "definite" else owner])
        assert re.search(rf"^ *{member}$", entry.partition("Attributes:")[2], re.MULTILINE), name

    examples = re.findall(r'<details class="example".*?</details>', pages, re.DOTALL)
    assert examples
    assert [each for each in examples if "<p>" in each or "<pre" not in each] == []
    assert "Host(\n    *,\n    listen:" in strip_tags(entries["callboard.host.Host"])
    assert "    weight: int = 100,\n" in strip_tags(entries["callboard.host.HostSettings"])
    assert "callboard drain [OPTIONS]" in strip_tags((site / "cli.html").read_text())
