"""The parts of the record: how large each one is, and what the page says about it."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from attrs import frozen

from harness.checking.mutation import report, slips
from harness.checking.mutation.glue import HEADINGS as GLUE_HEADINGS
from harness.record import bugs, commands, glue, live, model, mutants, simulated, traces
from harness.record.pieces import Piece
from harness.seeded_bugs.finders import FINDERS


@frozen
class Part:
    """One part of the record.

    `pieces`: makes them for a number of jobs. `minutes`: about how long one job takes for all of them. `figure`: sums
    of counts in a sentence, as for `str.format_map`. `headings`: of its rows. `needs`: a variable of the environment.
    """

    name: str
    title: str
    pieces: Callable[[int], list[Piece]]
    minutes: float
    figure: str
    about: str
    headings: Sequence[str] = ()
    needs: str = ""

    def lacks(self) -> bool:
        """Return whether the environment lacks what the part needs."""
        return bool(self.needs) and not os.environ.get(self.needs)


BENCHMARKS = (
    commands.piece("bench_calls"),
    commands.piece("bench_state"),
    commands.piece("bench_slots"),
    commands.piece("bench_engines"),
    commands.piece("bench_hosts --hosts 1000 --seconds 120 --churn 0.2"),
    commands.piece("bench_sidecars"),
    commands.piece("bench_crashes"),
    commands.piece("bench_deploys"),
    commands.piece("bench_reminders"),
    commands.piece(
        "first_use", "Makefile", "pyproject.toml", "harness/setup.sh", "harness/demo.py", "harness/faults", "tla"
    ),
)
_SIMULATED = "{clusters:,} clusters, {faults with an effect:,} faults with an effect, {violations:,} violations"
_ORIGINS = (
    "A number names the issue of another project that gave the idea. The words after it describe the idea, "
    "not that issue: its cause was often another."
)

PARTS = (
    Part(
        "simulated",
        "Simulated clusters",
        lambda _: simulated.pieces(5000, 250, embedded=False),
        170,
        _SIMULATED,
        "The real servers and hosts run on virtual time, and replicas share a log in memory "
        "([how](../../harness/simulation/README.md)). One block: `python -m harness.simulation --seeds 1-250`.",
    ),
    Part(
        "embedded",
        "Simulated clusters with the embedded engine",
        lambda _: simulated.pieces(1600, 200, embedded=True),
        65,
        _SIMULATED,
        "Replicas run Raft on disks that fail. One block: `python -m harness.simulation --embedded --seeds 1-200`.",
    ),
    Part(
        "live",
        "Live clusters",
        lambda _: live.pieces(24),
        35,
        "{passed} of {clusters} clusters passed, {faults with an effect} faults with an effect",
        "Real processes run under faults ([how](../../harness/README.md)): in the situations of this table, and in "
        f"schedules that are drawn from seeds. {_ORIGINS} A situation that passes does not show that callboard lacks "
        "the bug of that issue: only the controls are known to find a bug.",
        ("situation", "callboard"),
    ),
    Part(
        "controls",
        "Controls",
        lambda _: live.controls(),
        14,
        "{caught} of {controls} caught",
        "Real processes have a seeded bug, or a fault beyond callboard's promises, which a checker has to find. "
        "Without the bug, the same schedule has to pass.",
        ("control", "found by", "runs", "without the bug"),
    ),
    Part(
        "model",
        "Model checker",
        lambda _: model.pieces(),
        130,
        "{configs} configs with {distinct states:,} distinct states, {mutants killed} mutants killed",
        "TLC checks all tiers of the [specification](../../tla/README.md), as `make model-check` does. Only runs that "
        "end as their manifest says are counted. Large runs have rows of their own.",
        ("module or run", "configs", "distinct states", "mutants killed", "properties that fail without fairness"),
    ),
    Part(
        "proofs",
        "Proofs",
        lambda _: commands.proofs(),
        6,
        "{proofs} proofs, {mutants} mutants that break one",
        "Solvers prove safety for any number of hosts ([how](../../tla/Proofs.md)).",
    ),
    Part(
        "traces",
        "Traces",
        lambda _: traces.pieces(200),
        15,
        "{accepted:,} of {traces:,} traces accepted",
        "TLC judges whether runs of the code are behaviours of the specification "
        "([how](../../harness/conformance/README.md)).",
        ("specification", "source", "accepted", "lines"),
    ),
    Part(
        "mutants",
        "Mutants of the core",
        mutants.pieces,
        45,
        "{mutants:,} mutants: {killed:,} killed, {timed out} timed out, {explained} explained, {surviving} surviving",
        "The tests of the core have to notice each small fault in it "
        "([how](../../CONTRIBUTING.md#mutants-of-the-code)). The share is of the mutants that are not explained.",
        report.COLUMNS,
    ),
    Part(
        "slips",
        "Slips",
        glue.slip_pieces,
        4,
        "{noticed} of {slips} noticed; {noticed before} before checks were written for them",
        "Slips are mistakes in the code around the core, as people make them "
        "([how](../../CONTRIBUTING.md#slips-and-mutants-around-the-core)). The table names the test file that notices "
        "a slip, and the processor time of its test. The column *before* was measured once, at 145f3b17, with all "
        "slips in at once: it is a lower bound. The authors of the later checks knew the slips.",
        slips.HEADINGS,
    ),
    Part(
        "glue",
        "Mutants around the core",
        glue.mutant_pieces,
        35,
        "{noticed} of {mutants} noticed, {explained} explained, {surviving} surviving",
        "The modules of this table have a fixed sample of mutants. Tests were written for those that earlier runs had "
        "not noticed, so a new sample gives a lower share: `python -m harness.checking.mutation.glue --fresh WORD`.",
        GLUE_HEADINGS,
    ),
    Part(
        "bugs",
        "Seeded bugs",
        lambda _: bugs.pieces(),
        90,
        "{found} of {bugs} found without the controls",
        "Each row is callboard, broken in one place, and what each [finder](../README.md#seeded-bugs) needed to find "
        'that. "no" means not within the limit in brackets, "-" that the finder does not look for this bug. '
        f"{_ORIGINS}",
        ("bug", "breaks", *FINDERS),
    ),
    Part(
        "benchmarks",
        "Benchmarks",
        lambda _: list(BENCHMARKS),
        30,
        "",
        "All processes of a benchmark share one computer. `--help` after a command says what it measures.",
    ),
    Part(
        "dapr",
        "Beside Dapr's placement service",
        lambda _: [commands.piece("bench_sidecars", with_dapr=True)],
        20,
        "",
        "Sidecars start at three replicas of callboard, and at three of the service that `DAPR_PLACEMENT` names.",
        needs="DAPR_PLACEMENT",
    ),
    Part(
        "daprd",
        "Real sidecars of Dapr",
        lambda _: [commands.piece("real_sidecars")],
        12,
        "",
        "The sidecars that `DAPRD` names call actors while sidecars and leaders fail; with `DAPR_SENTRY` also by "
        "mutual TLS. [Dapr's page](dapr.md#what-was-tried) describes the steps and the binaries.",
        needs="DAPRD",
    ),
)
