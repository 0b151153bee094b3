"""Compares TLC results with the manifest's expectations."""

from typing import Literal, get_args

import attrs

from harness.modelcheck.cfgfile import Cfg
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.manifest import Config
from harness.modelcheck.tlc import Run, find_violated
from harness.modelcheck.tools import PINNED_TLC_REVISION, TlaError

type Cause = Literal["BROKEN GUARANTEE", "SURPRISE", "BROKEN LEMMA", "STALE COUNT"]
CAUSES: tuple[Cause, ...] = get_args(Cause.__value__)
"""The worst first."""


@attrs.frozen
class Verdict:
    """The assessment of one run.

    Attributes:
        result: "pass", "violated", "error" or "timeout".
        violated: The violated property, if any.
        surprises: The differences from the manifest.
        cause: What kind of difference they are.
    """

    result: str
    violated: str = ""
    surprises: tuple[str, ...] = ()
    cause: Cause = "SURPRISE"

    @property
    def finished(self) -> bool:
        """Whether TLC finished in time. A timeout is inconclusive."""
        return self.result != "timeout"

    @property
    def ok(self) -> bool:
        """Whether the run finished with the expected result."""
        return self.finished and not self.surprises


def classify_run(run: Run, cfg: Cfg, *, simulated: bool) -> Verdict:
    """Return TLC's result, without comparing it with the manifest."""
    if run.exit_code is None:
        return Verdict("timeout")
    try:
        name = find_violated(run, cfg, simulated=simulated)
    except TlaError as error:
        return Verdict("error", surprises=(str(error),))
    return Verdict("violated", name) if name else Verdict("pass")


def check_run(config: Config, cfg: Cfg, run: Run) -> Verdict:
    """Compare a config's run with its manifest entry."""
    found = classify_run(run, cfg, simulated=config.simulate is not None)
    if found.surprises or not found.finished:
        return found
    if config.violates:
        return _check_violation(found, config.violates)
    if found.result == "violated":
        surprise = f"{found.violated} is violated, but was expected to hold"
        if lemma := find_lemmas(config.file.with_suffix(".tla"), config.source.parent).get(found.violated):
            return attrs.evolve(found, surprises=(f"{surprise}. {lemma.explain()}",), cause="BROKEN LEMMA")
        return attrs.evolve(found, surprises=(surprise,), cause="BROKEN GUARANTEE")
    if run.output.distinct == 0:
        return Verdict("error", surprises=("nothing was checked: the model has no initial state",))
    uncovered, stale = _find_uncovered(config, run), _count_changes(config, run) if config.simulate is None else []
    cause: Cause = "STALE COUNT" if stale and not uncovered else "SURPRISE"
    return attrs.evolve(found, surprises=(*uncovered, *stale), cause=cause)


def _check_violation(found: Verdict, expected: str) -> Verdict:
    if found.result == "pass":
        return attrs.evolve(found, surprises=(f"{expected} holds, but was expected to be violated",))
    if found.violated != expected:
        return attrs.evolve(found, surprises=(f"{found.violated} is violated instead of {expected}",))
    return found


def check_violation(expected: str, cfg: Cfg, run: Run) -> Verdict:
    """Check that a mutant or unfair model violates exactly the `expected` property."""
    found = classify_run(run, cfg, simulated=False)
    return found if found.surprises or not found.finished else _check_violation(found, expected)


def _find_uncovered(config: Config, run: Run) -> list[str]:
    if not config.coverage:
        return []
    if not run.output.coverage:
        return ["TLC reported no action coverage"]
    silent = sorted(name for name, count in run.output.coverage.items() if count == 0)
    surprises = [f"action {name} never fired" for name in silent if name not in config.coverage_exempt]
    # TLC omits actions quantified over an empty set, so an exemption for an unlisted action is valid.
    surprises += [
        f"action {name} is exempt from coverage, but fired"
        for name in sorted(config.coverage_exempt)
        if run.output.coverage.get(name, 0) > 0
    ]
    return surprises


def list_stable_counts(run: Run) -> tuple[str, ...]:
    """Return the counts that must match the manifest. Releases of TLC differ in how often they generate a state."""
    is_pinned = PINNED_TLC_REVISION in run.output.version
    return ("distinct", "generated", "depth") if is_pinned else ("distinct", "depth")


def _count_changes(config: Config, run: Run) -> list[str]:
    surprises = []
    for field in list_stable_counts(run):
        expected, got = getattr(config, field), getattr(run.output, field)
        if expected is None and field != "depth":
            surprises.append(f"the manifest has no count of {field} states (found {got}; --update-counts writes it)")
        elif expected is not None and expected != got:
            surprises.append(f"{field} is {got}, but the manifest says {expected}")
    return surprises
