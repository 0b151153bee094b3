"""Builds a JVM class archive that makes TLC start about half a second faster.

Run `python -m harness.modelcheck.archive`.
"""

from pathlib import Path

from harness.modelcheck.tlc import Job, archive_classes
from harness.modelcheck.tools import find_tools

MODULE = r"""---- MODULE Toggle ----
EXTENDS Integers, Sequences, FiniteSets, TLC
VARIABLE x
Init == x = [n \in 1..2 |-> [on |-> FALSE, all |-> <<{n}>>]]
Next == \E n \in DOMAIN x : x' = [x EXCEPT ![n].on = ~@]
Spec == Init /\ [][Next]_x /\ WF_x(Next)
Moves == []<><<Next>>_x
====
"""
"""A model that makes TLC load its classes for common value types and for liveness checking."""
CFG = "SPECIFICATION Spec\nPROPERTY Moves\n"
JOB = Job("archive", Path(__file__).parent, "Toggle", CFG, overlay={"Toggle.tla": MODULE}, short=True)

if __name__ == "__main__":
    archive_classes(JOB, find_tools())
