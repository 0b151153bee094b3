"""Turns manifests into TLC tasks: configs, liveness models without fairness, and mutants."""

import zlib
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import attrs

from harness.modelcheck.cfgfile import Cfg
from harness.modelcheck.manifest import TIERS, Config, Mutant, Suite
from harness.modelcheck.modules import read_used_modules, replace_once, search_path
from harness.modelcheck.tlc import Job, Run
from harness.modelcheck.tools import TlaError, read_text
from harness.modelcheck.verdict import Verdict, check_run, check_violation, classify_run

_HEAP_MB = {"quick": 1536, "full": 3072, "simulation": 1536}
_TIMEOUT_S = {"quick": 1200.0, "full": 2400.0, "simulation": 1200.0}
_SHORT_STATES_MAX = 400_000
"""Generated states. In a longer search, Java's optimizing compiler saves more time than it takes."""


@attrs.frozen
class Task:
    """A TLC job and the check for its result. Each task is one row of the report."""

    category: str  # "config", "unfair" or "mutant"
    module: str
    name: str
    checks: str
    job: Job
    check: Callable[[Run], Verdict]
    cost: int = 0
    must_fail: bool = False
    """Whether it expects a counterexample, and so tests a model instead of the protocol."""


def plan(
    suite: Suite, *, tiers: frozenset[str], only: Sequence[str] = (), stale: list[str] | None = None
) -> list[Task]:
    """Return the selected tasks, most expensive first.

    Args:
        suite: The configs and mutants.
        tiers: The tiers to include.
        only: Globs matched against the name, the module and `Module/name`. Empty selects all.
        stale: If given, collects errors for mutants that no longer apply, so that the other tasks can still run.

    Raises:
        TlaError: A glob matches nothing, or a mutant does not apply or names a property that its config does not check.
    """
    patterns = only or ["*"]
    matched: set[str] = set()

    def chosen(module: str, name: str) -> bool:
        found = {each for each in patterns for text in (name, module, f"{module}/{name}") if fnmatchcase(text, each)}
        matched.update(found)
        return bool(found)

    covered = tiers != {"quick"}  # action coverage doubles the run time
    tasks: list[Task] = []
    for config in suite.configs:
        if config.tier not in tiers:
            continue
        candidates = [make_config_task(attrs.evolve(config, coverage=config.coverage and covered))]
        if config.kind == "liveness" and not config.violates:
            candidates += _make_unfair_tasks(config)
        tasks += [task for task in candidates if chosen(task.module, task.name)]
    for mutant in suite.mutants:
        if mutant.tier in tiers and chosen(mutant.module, mutant.name):
            try:
                tasks.append(make_mutant_task(suite, mutant))
            except TlaError as error:
                if stale is None:
                    raise
                stale.append(str(error))
    if unmatched := [each for each in patterns if each not in matched]:
        advice = "" if tiers == set(TIERS) else "; --tier all has more"
        raise TlaError(f"no config or mutant of tier {' or '.join(sorted(tiers))} matches {unmatched[0]!r}{advice}")
    if stale and not tasks:
        raise TlaError("\n".join(stale))
    return sorted(tasks, key=lambda task: -task.cost)


def select_share(tasks: Sequence[Task], number: int, shares: int) -> list[Task]:
    """Return every task that must pass, and one share of those that must fail. Shares are numbered from 1.

    A task's share depends only on its name, so a new task moves no other.
    """
    return [each for each in tasks if not each.must_fail or zlib.crc32(each.job.label.encode()) % shares == number - 1]


def make_config_task(config: Config) -> Task:
    """Return the task that checks a config."""
    cfg = config.read()
    checks = config.properties or (*cfg.invariants, *cfg.properties)
    return Task(
        category="config",
        module=config.source.stem,
        name=config.name,
        checks=", ".join(checks) or config.violates,
        job=_make_job(config, cfg),
        check=lambda run: check_run(config, cfg, run),
        cost=config.generated or 0,
        must_fail=bool(config.violates),
    )


def make_file_task(module: Path, cfg: Cfg, library: Path) -> Task:
    """Return the task for a model without a manifest. `library` supplies modules missing from its directory."""
    job = Job(
        label=f"{module.name}-{zlib.crc32(bytes(module)):08x}",  # same-named modules may be checked concurrently
        directory=module.parent,
        module=module.stem,
        cfg_text=cfg.render(),
        deadlock=cfg.deadlock,
        overlay={path.name: text for path, text in read_used_modules(module, *search_path(module, library)).items()},
        timeout_s=_TIMEOUT_S["full"],
    )
    checks = ", ".join((*cfg.invariants, *cfg.properties))
    return Task("config", module.stem, module.name, checks, job, lambda run: classify_run(run, cfg, simulated=False))


def _make_job(config: Config, cfg: Cfg) -> Job:
    return Job(
        label=config.name,
        directory=config.source.parent,
        module=config.module,
        cfg_text=cfg.render(),
        deadlock=cfg.deadlock,
        coverage=config.coverage,
        simulate=config.simulate,
        short=config.tier == "quick" and (config.generated or 0) <= _SHORT_STATES_MAX,
        heap_mb=config.heap_mb or _HEAP_MB[config.tier],
        timeout_s=config.timeout_s or _TIMEOUT_S[config.tier],
    )


def _make_unfair_tasks(config: Config) -> list[Task]:
    """Return tasks that require each liveness property to fail without fairness, which shows it is not vacuous."""
    cfg = config.read()
    bare = cfg.without_fairness(config.unfair_init, config.unfair_next)
    tasks, names = [], config.properties or cfg.properties
    for name in names:
        narrowed = bare.restrict_to(name)
        job = attrs.evolve(_make_job(config, narrowed), label=f"{config.name}.unfair.{name}", coverage=False)
        tasks.append(
            Task(
                category="unfair",
                module=config.source.stem,
                name=f"{config.name} without fairness" + (f": {name}" if len(names) > 1 else ""),
                checks=name,
                job=job,
                check=_make_violation_checker(name, narrowed),
                cost=(config.generated or 0) // 2,
                must_fail=True,
            )
        )
    return tasks


def _make_violation_checker(name: str, cfg: Cfg) -> Callable[[Run], Verdict]:
    return lambda run: check_violation(name, cfg, run)


def make_mutant_task(suite: Suite, mutant: Mutant) -> Task:
    """Return the task that checks a mutated module against only the property that should kill it."""
    where = f"{mutant.source}: mutant {mutant.name!r}"
    config = suite.config(mutant.config)
    try:
        cfg = config.read().restrict_to(mutant.killed_by)
    except KeyError:
        raise TlaError(f"{where}: {config.name} does not check {mutant.killed_by!r}") from None
    changed = mutate(read_text(mutant.file), mutant, where)
    heap_mb = mutant.heap_mb or config.heap_mb or _HEAP_MB[mutant.tier]
    timeout_s = mutant.timeout_s or config.timeout_s or _TIMEOUT_S[mutant.tier]
    job = attrs.evolve(
        _make_job(config, cfg),
        label=f"{mutant.module}.mutant.{mutant.name}",
        overlay={mutant.file.name: changed},
        coverage=False,
        short=mutant.tier == "quick",
        heap_mb=heap_mb,
        timeout_s=timeout_s,
    )
    return Task(
        category="mutant",
        module=mutant.module,
        name=mutant.name,
        checks=mutant.killed_by,
        job=job,
        check=lambda run: check_violation(mutant.killed_by, cfg, run),
        cost=(config.generated or 0) // 4,
        must_fail=True,
    )


def mutate(text: str, mutant: Mutant, where: str) -> str:
    """Return `text` with the mutant's edits applied.

    Raises:
        TlaError: An edit does not match exactly once, or changes nothing.
    """
    found, given = ((each,) if isinstance(each, str) else each for each in (mutant.find, mutant.replace))
    try:
        for find, replace in zip(found, given, strict=True):
            text = replace_once(text, find, replace)
        return text
    except (TlaError, ValueError) as error:
        raise TlaError(f"{where}: {mutant.module}.tla: {error}. Adapt the mutant in its manifest") from None
