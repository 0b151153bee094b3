"""Checks tla/Messages.md against the messages of the code and the actions of the specification."""

import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

from callboard.agent.contract import Poll, Reply
from callboard.consensus.etcd_engine import layout
from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.identity import LinkHello
from callboard.core.state.commands import Command
from callboard.protos.generated import actors_pb2, host_pb2, relays_pb2
from callboard.server.dapr.generated import placement_pb2
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.tlamodule import parse_module

TLA = Path(__file__).parents[2] / "tla"
TABLE = (TLA / "Messages.md").read_text(encoding="utf-8")
UNIONS = {
    "raft": codec.Message.__value__ | LinkHello,
    "etcd": get_type_hints(layout.encode)["record"],
    "log": Command,
    "agent": Poll | Reply,
}
PROTOS = {"host": host_pb2, "relays": relays_pb2, "actors": actors_pb2, "dapr": placement_pb2}


def list_messages() -> Iterator[str]:
    """Yield the members of the unions, and each RPC's request and response. Each case of a oneof is a message."""
    for prefix, union in UNIONS.items():
        yield from (f"{prefix}.{each.__name__}" for each in get_args(union))
    for prefix, module in PROTOS.items():
        methods = [method for service in module.DESCRIPTOR.services_by_name.values() for method in service.methods]
        for message in {each for method in methods for each in (method.input_type, method.output_type)}:
            name = f"{prefix}.{message.name}"
            # protoc represents an optional field as a oneof whose name starts with an underscore.
            cases = [case for oneof in message.oneofs if not oneof.name.startswith("_") for case in oneof.fields]
            yield from [f"{name}.{case.name}" for case in cases] or [name]


@cache
def list_actions() -> set[str]:
    """Return the actions of the modules that TLC checks. The TLA+ linter ensures that each one is part of `Next`."""
    return {
        f"{path.stem}!{definition.name}"
        for path in {config.source.with_suffix(".tla") for config in load_suite(TLA).configs}
        for definition in parse_module(path.read_text(encoding="utf-8")).definitions.values()
        if definition.actors
    }


def find_drift(table: str) -> Iterator[str]:
    mapped, messages = Counter[str](), set(list_messages())
    for names, target in re.findall(r"^\| (`.*?) \|(.*)\|$", table, re.MULTILINE):
        mapped.update(re.findall(r"`(.*?)`", names))
        actions = re.findall(r"`(.*?)`", target)
        yield from (f"{action} is not an action in tla/" for action in actions if action not in list_actions())
        if not actions and not re.match(r" None: \w", target):
            yield f"{names} needs an action, or 'None:' and a reason"
    yield from (f"{name} has {mapped[name]} rows instead of 1" for name in sorted(messages) if mapped[name] != 1)
    yield from (f"{name} is not a message of the code" for name in mapped if name not in messages)


def test_every_protocol_message_is_listed_in_the_tla_mapping() -> None:
    problems = list(find_drift(TABLE))
    assert not problems, "\n".join(["update the specification and tla/Messages.md:", *problems])


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("`raft.ReadIndex`", "`raft.Read`", "raft.ReadIndex has 0 rows instead of 1"),
        ("`log.EndGroup`", "`log.End`", "log.End is not a message of the code"),
        ("`host.ServerMessage.gone`", "`log.EndGroup`", "log.EndGroup has 2 rows instead of 1"),
        ("`Watches!Open`", "`Watches!Dial`", "Watches!Dial is not an action in tla/"),
        ("`Watches!Open`", "`Watches!Convergence`", "Watches!Convergence is not an action in tla/"),
        ("`Watches!Open`", "None:", "`host.WatchRequest` needs an action, or 'None:' and a reason"),
    ],
)
def test_mismatch_between_message_mapping_and_code_is_detected(old: str, new: str, problem: str) -> None:
    assert problem in find_drift(TABLE.replace(old, new))
