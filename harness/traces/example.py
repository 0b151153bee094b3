"""Trace validation in one file: `python -m harness.traces.example`.

Records a run of three hosts and checks it against tla/Placement.tla. See spec/guide/model-checking.md.
"""

import asyncio
import json
import os
import re
import subprocess
import tempfile
from pathlib import Path
from unittest.mock import patch

from callboard.host import Actor, method
from callboard.testing import ActorTestCluster

CHECK = Path(__file__).resolve().parents[2] / "tla" / "check"
SLOT_BITS = 4

MODULE = r"""
---- MODULE Run ----
EXTENDS Placement, TLC
VARIABLE line
Lines == << %s >>

Begin == Init /\ line = 1 /\ tables = <<Lines[1].table>>

Matches(l) == CASE l.is = "table"  -> tables' = Append(tables, l.table)
                [] l.is = "serves" -> serves[l.host] # l.move /\ serves'[l.host] = l.move
                [] l.is = "stops"  -> serves[l.host] # 0 /\ serves'[l.host] = 0

\* Steps that have no line: grants, table installations, and the lease expiry of a removed host.
Silent == tables' = tables /\ \A h \in Hosts : serves'[h] = serves[h] \/ (h \notin Newest.members /\ LeaseEnds(h))

Step == \/ Next /\ Silent /\ line' = line
        \/ line < Len(Lines) /\ Next /\ Matches(Lines[line + 1]) /\ line' = line + 1

Reached == PrintT(<<"line", line>>)
====
"""
CONFIG = """
INIT Begin
NEXT Step
CONSTANTS Hosts = {1, 2, 3} MaxTables = 99
INVARIANT OneOwner
CONSTRAINT Reached
CHECK_DEADLOCK FALSE
"""


class Cart(Actor):
    """The actor that moves."""

    @method
    async def ping(self) -> None:
        """Return once a host serves this actor."""


async def record(trace: Path) -> None:
    """Start three hosts, move an actor and kill its host, writing events to `trace`."""
    with patch.dict(os.environ, CALLBOARD_TRACE_FILE=str(trace)):
        async with ActorTestCluster(actors=[Cart], slot_bits=SLOT_BITS) as cluster:
            await cluster.add_host()
            await cluster.add_host()
            await cluster.move(Cart, "alice")
            await cluster.kill(cluster.owner(Cart, "alice"))
            await cluster.client.actor(Cart, "alice").ping()


def project(trace: Path, slot: int) -> list[str]:
    """Return one slot's events as TLA+ records."""
    lines: list[str] = []
    tables: dict[int, int] = {}  # the specification numbers tables from 1
    owner = moved = 0
    for event in map(json.loads, trace.read_text().splitlines()):
        host = event.get("incarnation")  # a restart creates a new host
        if event["event"] == "Commit":
            tables[event["version"]] = len(tables) + 1
            for _, changed, now, since, *_ in event["slots"]:
                if changed == slot:
                    owner, moved = now, tables[since]
            members = ", ".join(str(member) for member, *_ in event["hosting"])
            table = f"[members |-> {{{members}}}, owner |-> {owner}, move |-> {moved}]"
            lines.append(f'[is |-> "table", table |-> {table}]')
        elif event["event"] == "Accept":
            for _, first, count, since, _ in event["grants"]:
                if first <= slot < first + count:
                    lines.append(f'[is |-> "serves", host |-> {host}, move |-> {tables[since]}]')
        elif event["event"] == "Release":
            for _, first, count in event["slots"]:
                if first <= slot < first + count:
                    lines.append(f'[is |-> "stops", host |-> {host}]')
    return lines


def validate(lines: list[str], directory: Path) -> str:
    """Return TLC's verdict: "accepted", or the first line that matches no step of the specification."""
    module = directory / "Run.tla"
    module.write_text(MODULE % ", ".join(lines))
    module.with_suffix(".cfg").write_text(CONFIG)
    output = subprocess.check_output([CHECK, module], text=True)
    matched = max(int(line) for line in re.findall(r'<<"line", (\d+)>>', output))
    return "accepted" if matched == len(lines) else f"rejected at {lines[matched]}"


def main(directory: Path) -> None:
    """Validate the busiest slot's trace, then a copy in which an owner never stops."""
    trace = directory / "trace.jsonl"
    asyncio.run(record(trace))
    lines = max((project(trace, slot) for slot in range(1 << SLOT_BITS)), key=len)
    print(*lines, sep="\n")
    print("Recorded trace:", validate(lines, directory))
    lines.remove(next(line for line in lines if '"stops"' in line))
    print("Without the first stop:", validate(lines, directory))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(Path(scratch))
