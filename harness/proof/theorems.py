"""Proves callboard's protocols safe for any number of hosts: `python -m harness.proof.theorems`.

Each theory lists a module's lemmas, constants and variable shapes. tla/Proofs.md explains the proofs.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import click
import z3

from harness.modelcheck.execute import execute
from harness.modelcheck.guarantees import BUILD, Model, wrap
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.lint import require_clean
from harness.modelcheck.manifest import Mutant, load_suite
from harness.modelcheck.tools import TlaError, find_tools
from harness.proof.obligations import Theory, find_gap_after, prove
from harness.proof.shapes import NUMBER, TEXT, TRUTH, Shape, function, growing, messages, one, record, subset
from harness.proof.symbols import EnumeratedSet, Function, Kind, SymbolicSet, numbers

TLA = Path(__file__).resolve().parents[2] / "tla"


def exclusive() -> Theory:
    """Return the theory of ExclusiveHandoff with EarlyGrants, for any number of hosts, slots, versions and leaders."""
    incarnation, slot, name, table = map(z3.DeclareSort, ("Incarnation", "Slot", "Name", "Table"))
    number = z3.IntSort()
    nobody = z3.Const("Nobody", incarnation)
    first = z3.Function("FirstMembers", incarnation, z3.BoolSort())
    slots = SymbolicSet(lambda _: True, slot)
    incarnations = SymbolicSet(lambda each: each != nobody, incarnation)
    per_slot: Callable[[Shape], Shape] = lambda shape: function(slots, shape)  # noqa: E731
    per_host: Callable[[Shape], Shape] = lambda shape: function(incarnations, shape)  # noqa: E731
    hosts = subset(incarnation)
    released = Kind({"kind": "released", "from": incarnation, "slot": slot, "upto": number})
    request = Kind({"kind": "request", "from": incarnation, "slot": slot, "move": number, "last": number})
    grant = Kind({"kind": "grant", "slot": slot, "to": incarnation, "since": number, "fence": number, "epoch": number})
    tables = Kind(
        {"kind": "table", "version": number},
        table,
        {"members": hosts, "owner": per_slot(one(incarnation)), "since": per_slot(NUMBER)},
    )
    slot_state = Kind(
        {"slot": slot, "owner": incarnation, "since": number, "fence": number, "epoch": number},
        z3.DeclareSort("SlotState"),
        {"pending": hosts},
    )
    return Theory(
        path=TLA / "handoff" / "EarlyProof.tla",
        lemmas=(
            "TypeOK",
            "Bookkeeping",
            "TablesAgree",
            "EndedHoldNothing",
            "MessagesAreOld",
            "GrantsToOwners",
            "EarlierGrantsAreSpent",
            "ReleasesAreTrue",
            "ProposalsAreTrue",
            "OthersAreClear",
            "OneMemberOfEachName",
            "KnownStatesAreOld",
            "ReleasesOutliveMoves",
            "KnownStatesAwaitEarlierOwners",
            "LateGrantsAreSpent",
        ),
        theorems=("SingleActivation", "PendingCoversGrants", "OneMemberOfEachName"),
        of_steps=("FenceMonotonic", "TableMonotonic"),
        constants={
            "Nobody": nobody,
            "Incarnations": incarnations,
            "Slots": slots,
            "FirstMembers": SymbolicSet(lambda each: z3.And(each != nobody, first(each)), incarnation),
            "HostOf": Function(incarnations, z3.Function("HostOf", incarnation, name)),
            "Nat": SymbolicSet(lambda each: each >= 0, number),
        },
        variables={
            "version": NUMBER,
            "members": hosts,
            "issued": hosts,
            "tombs": hosts,
            "owner": per_slot(one(incarnation)),
            "since": per_slot(NUMBER),
            "pending": per_slot(hosts),
            "fence": per_slot(NUMBER),
            "proposed": subset(Kind({"slot": slot, "since": number})),
            "epoch": NUMBER,
            "waited": hosts,
            "process": per_host(TEXT),
            "table": per_host(record(version=NUMBER, owner=per_slot(one(incarnation)), since=per_slot(NUMBER))),
            "grant": per_host(per_slot(record(live=TRUTH, since=NUMBER, fence=NUMBER))),
            "lease": per_host(TRUTH),
            "heard": per_host(NUMBER),
            "over": hosts,
            "msgs": messages(
                table=tables,
                grant=grant,
                released=released,
                request=request,
                deregistration=Kind({"kind": "deregistration", "from": incarnation}),
                epoch=Kind({"kind": "epoch", "epoch": number}),
            ),
            "known": subset(slot_state),
        },
        init="EarlyInit",
        step="EarlyNext",
        extensions=("EarlyGrants",),
    )


def leases(unit: int = 100, slow: int = 99, fast: int = 101) -> Theory:
    """Return the Leases theory, for any lease, unbounded time, and any number of hosts, replicas and epochs.

    Args:
        unit: Ticks per unit of a clock reading.
        slow: The fewest ticks that a clock advances per time step.
        fast: The most ticks that a clock advances per time step.
    """
    host, replica = z3.DeclareSort("Host"), z3.DeclareSort("Replica")
    number = z3.IntSort()
    hosts, replicas = (SymbolicSet(lambda _: True, sort) for sort in (host, replica))
    per_host: Callable[[Shape], Shape] = lambda shape: function(hosts, shape)  # noqa: E731
    per_replica: Callable[[Shape], Shape] = lambda shape: function(replicas, shape)  # noqa: E731
    moment = record(clock=NUMBER, when=NUMBER)
    return Theory(
        path=TLA / "leases" / "LeasesProof.tla",
        lemmas=(
            "OneLeaderForEachEpoch",
            "RemovalsAreKnown",
            "DeregistrationsAreTrue",
            "SendsAreOld",
            "RepliesAreToRenewals",
            "StampsAreOld",
            "ConfirmedBeforeTheNextLeader",
            "AnsweredBeforeTheStamp",
            "GoneForGood",
            "AdmittedInTime",
            "PromptTurnsEndInside",
        ),
        theorems=("GoneImpliesLeaseExpired", "PromptTurnsEndInside"),
        of_steps=("EffectsInsideLease", "DrainIsGiven"),
        constants={
            "Hosts": hosts,
            "Replicas": replicas,
            "Unit": unit,
            "Slow": slow,
            "Fast": fast,
            **{name: z3.Int(name) for name in ("Lease", "Drain", "Margin")},
            "Nat": SymbolicSet(lambda each: each >= 0, number),
        },
        variables={
            "hostClock": per_host(NUMBER),
            "sentAt": per_host(growing(NUMBER)),
            "base": per_host(NUMBER),
            "stopped": per_host(TRUTH),
            "turn": per_host(record(state=TEXT, since=NUMBER)),
            "replicaClock": per_replica(NUMBER),
            "leads": per_replica(NUMBER),
            "epochBegan": per_replica(NUMBER),
            "round": per_replica(record(state=TEXT, items=subset(Kind({1: host, 2: number})))),
            "lastReply": per_replica(per_host(NUMBER)),
            "removed": per_replica(subset(host)),
            "deregistrations": per_replica(subset(host)),
            "epoch": NUMBER,
            "out": subset(host),
            "declaredGone": subset(host),
            "msgs": messages(
                renewal=Kind({"kind": "renewal", "from": host, "number": number}),
                reply=Kind({"kind": "reply", "to": host, "number": number}),
                deregistration=Kind({"kind": "deregistration", "from": host}),
            ),
            "paused": per_host(TRUTH),
            "now": NUMBER,
            "sends": per_host(growing(moment)),
            "stamps": per_replica(per_host(moment)),
            "begun": per_replica(NUMBER),
        },
        init="ProofInit",
        step="ProofNext",
    )


def retained() -> Theory:
    """Return the RetainedActors theory, for any number of hosts and moves."""
    host = z3.DeclareSort("Host")
    hosts, last = SymbolicSet(lambda _: True, host), z3.Int("MaxVersion")
    per_version: Callable[[Shape], Shape] = lambda shape: function(numbers(1, last), shape)  # noqa: E731
    per_host: Callable[[Shape], Shape] = lambda shape: function(hosts, shape)  # noqa: E731
    per_part = function(EnumeratedSet(("actor", "rest")), NUMBER)
    return Theory(
        path=TLA / "handoff" / "RetainedProof.tla",
        lemmas=("TypeOK", "VersionsAreMoves", "HoldersAreOwners", "ReportsAreTrue", "OthersAreClear", "OwnersAreAlone"),
        theorems=("SingleActivation", "PendingCoversGrants"),
        of_steps=("ReportsStay",),
        constants={"Hosts": hosts, "MaxVersion": last},
        variables={
            "version": NUMBER,
            "pending": per_version(subset(host)),
            "members": subset(host),
            "owner": per_version(one(host)),
            "since": per_version(NUMBER),
            "table": per_host(NUMBER),
            "grant": per_host(per_part),
            "alive": per_host(TRUTH),
            "reported": per_host(per_part),
        },
    )


PAGE = TLA / "Placement.smt2"
"""The hand-written SMT-LIB proof of the one-page specification, Placement.tla."""
SOLVERS = ("z3", "cvc5")
MODEL_TIMEOUT_S = 300
"""For each model in which TLC looks for a violation after a proof has failed."""


def run_solver(solver: str, page: Path = PAGE) -> list[str]:
    """Return a solver's result for each query in an SMT-LIB file."""
    if solver == "z3":
        command = [Path(sys.executable).with_name("z3"), page]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    import cvc5  # its package has no command

    searching = cvc5.Solver(cvc5.TermManager())
    for option in ("incremental", "enum-inst-interleave", "full-saturate-quant"):
        searching.setOption(option, "true")
    searching.setOption("term-db-mode", "all")  # with only the relevant terms, the query for `Serve` does not finish
    searching.setOption("tlimit-per", "120000")  # ms, after which a query counts as not proved
    parser = cvc5.InputParser(searching)
    parser.setFileInput(cvc5.InputLanguage.SMT_LIB_2_6, str(page))
    replies = ""
    while not (command := parser.nextCommand()).isNull():
        replies += str(command.invoke(searching, parser.getSymbolManager()))
    return replies.split()


THEORIES: Mapping[str, Callable[[], Theory]] = {
    "ExclusiveHandoff": exclusive,
    "RetainedActors": retained,
    "Leases": leases,
}


def list_mutants(name: str, theory: Theory) -> list[Mutant]:
    """Return the module's mutants that violate a proved property."""
    proved = {*theory.theorems, *theory.of_steps}
    return [each for each in load_suite(TLA, [name, *theory.extensions]).mutants if each.killed_by in proved]


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--module", "names", multiple=True, type=click.Choice(list(THEORIES)), help="Prove only this module; repeatable."
)
@click.option("--mutants", is_flag=True, help="Also check that each mutant breaks the proof.")
def main(*, names: tuple[str, ...], mutants: bool) -> None:
    """Prove the safety of placement, handoff and leases for any number of hosts.

    tla/Proofs.md explains the proofs. With --mutants, a second solver also checks Placement.smt2.

    Exits with 1 if a proof fails or a mutant survives or no longer applies, and with 2 on a parse or lint error.
    """
    good = True
    chosen = names or tuple(THEORIES)
    solvers = () if names else SOLVERS if mutants else ("z3",)
    try:
        require_clean(load_suite(TLA, [each for name in chosen for each in (name, *THEORIES[name]().extensions)]))
        dropped = [(name, each) for name in chosen if mutants for each in list_mutants(name, THEORIES[name]())]
        click.echo(f"proving {', '.join(chosen)}", err=True)
        with ProcessPoolExecutor() as pool:
            pages, proofs = pool.map(_prove_page, solvers), pool.map(_prove_module, chosen)
            checked = pool.map(_check_mutant, dropped)
            for text, proved in pages:
                click.echo(text)
                good &= proved
            for name, (text, gaps) in zip(chosen, proofs, strict=True):
                click.echo(text)
                good &= not gaps
                for line in explain_gaps(name, gaps) if gaps else ():
                    click.echo(line)
            for text, is_caught in checked:
                click.echo(text)
                good &= is_caught
    except TlaError as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(2)
    sys.exit(0 if good else 1)


def _prove_page(solver: str) -> tuple[str, bool]:
    """Check Placement.smt2, and return the report and whether the proof succeeded."""
    proved = set(run_solver(solver)) == {"unsat"}
    caveat = "written by hand: a change of Placement.tla does not change this result"
    return f"{PAGE.name}: {'proved' if proved else 'NOT PROVED'} by {solver}: OneOwner\n  {caveat}", proved


def _prove_module(name: str) -> tuple[str, list[str]]:
    """Prove a module, and return the report and the obligations that failed."""
    theory, started = THEORIES[name](), time.monotonic()
    proof = prove(theory)
    outcome = "NOT PROVED" if proof.gaps else "proved"
    lines = (
        wrap(f"{name}: {outcome}: ", ", ".join((*theory.theorems, *theory.of_steps))),
        f"  {proof.needed} formulas for {len(proof.steps)} actions, {time.monotonic() - started:.0f} s",
        *(f"  not proved: {gap}" for gap in proof.gaps),
    )
    return "\n".join(lines), proof.gaps


def explain_gaps(name: str, gaps: Sequence[str]) -> Iterator[str]:
    """Yield lines that say whether a module's guarantee is broken, or only its proof.

    A wrong rule and an outdated lemma fail the same obligations. So TLC checks the guarantees alone, in the module's
    quick models.
    """
    yield "  TLC is looking for a violation of a guarantee."
    theory = THEORIES[name]()
    suite = load_suite(TLA, [name, *theory.extensions])
    configs = [each for each in suite.configs if (each.tier, each.kind) == ("quick", "safety")]
    passed = 0
    for config in sorted(configs, key=lambda each: each.generated or 0):
        model = Model(config.name, config.file.with_suffix(".tla"), config.read()).without_lemmas()
        if not model.checks_anything:
            continue
        (outcome,) = execute([model.make_task(MODEL_TIMEOUT_S, short=True)], find_tools(), BUILD, 1)
        if violated := outcome.verdict.violated:
            yield wrap("  BROKEN GUARANTEE: ", f"{model} violates {violated}. {model.describe_steps(outcome)}")
            return
        if outcome.verdict.result != "pass":
            yield wrap("  not checked: ", f"{model}: {' '.join(outcome.verdict.surprises) or 'it timed out'}")
            return
        passed += 1
    yield f"  Every guarantee holds in {passed} small models."
    lemmas = find_lemmas(theory.path, TLA)
    broken = [lemmas[each] for each in dict.fromkeys(gap.split()[0] for gap in gaps) if each in lemmas]
    yield from (wrap("  BROKEN LEMMA: ", each.explain()) for each in broken)
    if not broken:
        yield "  To try larger ones, run: tla/check --widen"


def _check_mutant(dropped: tuple[str, Mutant]) -> tuple[str, bool]:
    """Return a mutant's report and whether it breaks the proof."""
    name, mutant = dropped
    try:
        gap = find_gap_after(THEORIES[name](), mutant)
    except TlaError as error:  # the other mutants may still apply
        return f"NOT RUN {error}", False
    return f"{name} with {mutant.name}: {f'{gap} fails, as expected' if gap else 'SURVIVED'}", gap is not None


if __name__ == "__main__":
    main()
