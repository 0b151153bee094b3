"""Tests that the reference describes every public name and command."""

import builtins
import inspect
import re
import sys
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from pkgutil import resolve_name
from types import LazyImportType
from typing import Any, ParamSpec, TypeAliasType, TypeVar, get_origin

import click

import callboard.host
import callboard.testing
from callboard.host import Host, MemoryStore, Router, SyncRouter
from harness.tools.cli_reference import format_commands, load_commands
from harness.tools.docs import GUIDE, REPOSITORY
from harness.tools.public_api import (
    format_annotation,
    list_public_parameters,
    list_python_names,
    list_variables,
    read_signature,
)
from tests.support.cart import Cart

LINES = list(list_python_names())
PUBLIC = {re.split(r"[^\w.]", line)[0] for line in LINES}
VARIABLES = {
    "host": "host.Host",
    "key": "host.OwnedKey",
    "context": "host.ActorContext",
    "client": "host.Client",
    "cluster": "testing.ActorTestCluster",
}
"""The classes of the variables in the guide's examples."""
HARNESS_VARIABLE = re.compile(r"CALLBOARD_(PYTHON|ETCD_\d|KUBE_)")


def test_every_export_is_listed() -> None:
    exported = {f"{each.__name__}.{name}" for each in (callboard.host, callboard.testing) for name in each.__all__}
    assert not exported - PUBLIC - {name.rpartition(".")[0] for name in PUBLIC}


def list_annotations(path: str) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield the annotations of a public name, each with the globals that define its words."""
    owner, _, member = path.rpartition(".")
    holder = resolve_name(owner)
    described = getattr(holder, member, None)
    described = getattr(described, "fget", described)
    if annotation := get_annotations(holder, format=Format.STRING).get(member):
        yield (format_annotation(annotation), vars(sys.modules[getattr(holder, "__module__", owner)]))
    if inspect.isfunction(described) or (
        inspect.isclass(described) and any(line.startswith(f"{path}(") for line in LINES)
    ):
        annotations = [each.annotation for each in list_public_parameters(described)]
        annotations.append(read_signature(described).return_annotation)
        variables = (*getattr(holder, "__type_params__", ()), *described.__type_params__)
        scope = vars(sys.modules[described.__module__]) | {each.__name__: each for each in variables}
        yield from ((each, scope) for each in annotations if isinstance(each, str))


def is_public_type(word: str, scope: dict[str, Any]) -> bool:
    """Return whether a word of an annotation names a public class, a type variable or something outside callboard."""
    if word in {*callboard.host.__all__, *callboard.testing.__all__, "None"}:
        return True
    value = scope[word] if word in scope else getattr(builtins, word)
    if isinstance(value, LazyImportType):
        value = value.resolve()
    is_alias = get_origin(value) is not None or isinstance(value, TypeAliasType)
    is_own = getattr(value, "__module__", "").startswith("callboard.") and not isinstance(value, TypeVar | ParamSpec)
    return not (is_alias or is_own)


def test_public_signatures_have_only_public_types() -> None:
    words = [
        (path, word, scope)
        for path in sorted(PUBLIC)
        for annotation, scope in list_annotations(path)
        for word in re.findall(r"(?<![\w.])[A-Z]\w*", annotation)
    ]
    assert ("callboard.host.Client.owner", "HostEntry") in [(path, word) for path, word, _ in words]
    assert [(path, word) for path, word, scope in words if not is_public_type(word, scope)] == []


def test_settings_are_keyword_only() -> None:
    settings = [resolve_name(path) for path in PUBLIC if path.endswith(("Settings", "Limits"))]
    kinds = {each.kind for kind in settings for each in inspect.signature(kind).parameters.values()}
    assert kinds == {inspect.Parameter.KEYWORD_ONLY}


def test_completion_shows_only_public_members() -> None:
    host = Host(actors=[Cart], store=MemoryStore())
    members = {
        f"callboard.host.{type(each).__name__}.{name}"
        for each in (host, host.client, Router(), SyncRouter())
        for name in dir(each)
        if not name.startswith("_")
    }
    assert not members - PUBLIC


def test_every_documented_variable_is_listed() -> None:
    files = [REPOSITORY / "README.md", *GUIDE.glob("*.md"), *(REPOSITORY / "impl" / "deploy").rglob("*.*")]
    texts = [file.read_text() for file in files if file.suffix != ".pyc"]
    texts += [inspect.getdoc(getattr(callboard.host, name)) or "" for name in callboard.host.__all__]
    documented = set(re.findall(r"\bCALLBOARD_\w+", "\n".join(texts)))
    assert "CALLBOARD_LISTEN" in documented
    assert not {name for name in documented if not HARNESS_VARIABLE.match(name)} - set(list_variables())


def test_guide_uses_only_public_members() -> None:
    pages = "\n".join(page.read_text() for page in GUIDE.glob("*.md"))
    found = re.findall(rf"(?:[ (`]|self\.)({'|'.join(VARIABLES)})\.(?!md|py|pem|proto|local)(\w+)", pages)
    assert ("key", "actor") in found
    unlisted = {f"callboard.{VARIABLES[variable]}.{member}" for variable, member in found} - PUBLIC
    assert not unlisted


def test_every_command_and_option_is_listed() -> None:
    _, *parts = re.split(r"^#+ (.*)", format_commands(), flags=re.MULTILINE)
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    for name, command in load_commands().items():
        text = sections[name].replace("[common options]", sections["Common options"])
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                assert option.opts[0] in text, name
