"""Schedules: what a live run does, as data. `scenarios` and `controls` are written by hand, others drawn from a
seed."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from random import Random
from typing import Annotated

import click
import msgspec
from attrs import Factory, fields_dict, frozen

from callboard.cli.host_flags import HOST_FLAGS
from callboard.core.state.slot_records import HandoffSettings
from harness.cluster.processes import DEADLINE_S

Value = int | str
Seconds = Annotated[float, msgspec.Meta(ge=0)]
Share = Annotated[float, msgspec.Meta(ge=0, le=1)]
SLOT_BITS = 8
SHORT = HandoffSettings(
    lease_ms=2500, drain_ms=500, margin_ms=200, tick_ms=200, rate_error_ppm=10_000, failure_timeout_ms=3000
)


@frozen
class FaultSpec:
    """One fault: what happens, when, for how long and to whom. Faults of one `lane` follow each other; lanes run side
    by side. `target`: names with commas, or who is to be drawn (see `World.pick`) when the fault begins."""

    kind: str
    at_s: float
    duration_s: float
    lane: str
    target: str = "one"
    parameters: Mapping[str, Value] = Factory(dict)


@frozen
class Schedule:
    """One run: its cluster, its faults, and what callers do. `seed` decides what is drawn while the faults happen."""

    name: str
    seed: int
    duration_s: Seconds
    faults: tuple[FaultSpec, ...]
    about: str = ""
    expect: tuple[str, ...] = ()
    """Checkers of which one must find something: a control that shows that it can."""
    finding: str = ""
    """Words that such a checker must say, if other errors would alarm it too."""
    engine: str = "pysyncobj"
    replicas: Annotated[int, msgspec.Meta(ge=1)] = 3
    hosts: Annotated[int, msgspec.Meta(ge=1)] = 3
    web_server: str = ""
    """uvicorn or gunicorn: each of the `hosts` is such a server, with a host in each of its workers."""
    times: HandoffSettings = SHORT
    bug: str = ""
    """A bug of harness/seeded_bugs that all replicas and hosts have."""
    long_turns: Share = 0.04
    """The share of calls whose turn takes long."""
    blocking_turns: Share = 0.0
    """The share of calls whose turn computes for long, and lets nobody else in its process run."""
    settle_s: float = DEADLINE_S
    """How long after the heal everything may take to work again."""


def serve_flags(schedule: Schedule) -> tuple[str, ...]:
    """Return the flags that every replica gets."""
    times = schedule.times
    return (
        f"--slot-bits={SLOT_BITS}",
        *(f"--lease={times.lease_ms}ms", f"--drain={times.drain_ms}ms", f"--margin={times.margin_ms}ms"),
        *(f"--tick={times.tick_ms}ms", f"--failure-timeout={times.failure_timeout_ms}ms"),
        f"--clock-rate-error-ppm={times.rate_error_ppm}",
    )


def save(schedule: Schedule, path: Path) -> None:
    """Write a schedule to a file that `load` reads."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(msgspec.json.format(msgspec.json.encode(schedule)) + b"\n")


def load(path: Path) -> Schedule:
    """Read a schedule. Raises ValueError that names the file and the field."""
    try:
        stored = msgspec.json.decode(path.read_bytes())
        schedule = msgspec.convert(stored, Schedule)
    except (OSError, msgspec.DecodeError) as error:
        raise ValueError(f"{path} is no schedule: {error}") from None
    faults = ((fault, FaultSpec) for fault in stored["faults"])
    for given, record in ((stored, Schedule), (stored.get("times", {}), HandoffSettings), *faults):
        if unknown := given.keys() - fields_dict(record):
            raise ValueError(f"{path} is no schedule: {min(unknown)!r} is none of {', '.join(fields_dict(record))}")
    return schedule


def format_replay_command(path: Path) -> str:
    """The command that runs a stored schedule."""
    return f".venv/bin/python -m pytest tests/faults/test_live.py -m live --fault-schedule {shlex.quote(str(path))}"


# -- drawn schedules -------------------------------------------------------------------------------------

DURATION_S = 40.0
DURATIONS_S = (1.2, 2.5, 4.5, 8.0, 12.0)
"""Shorter and longer than a lease, than an election, and than it takes until others own the actors of a host."""
LONG_S = 15.0
"""What a disk needs to fill up."""
STYLES = ("refuse", "black_hole")
SOME = ("one", "one", "majority", "all")
ENGINES = ("pysyncobj", "pysyncobj", "etcd")
SIZES = ((3, 3), (5, 4), (3, 4), (1, 3))
"""Replicas and hosts. The lengths of these cycles have no common divisor, so that all combinations come."""
OF_LINKS = ("partition", "resets")
LASTING = ("pause", "full_disk", *OF_LINKS)
"""Kinds that can take seconds to inject, and that last until they are undone: `duration_s` counts from the proof."""
BY_LANE = ("kill", "pause", "restart")
"""Kinds whose lane says which processes they hit."""
RANDOM_FAULTS: Sequence[tuple[str, str, Sequence[str], Mapping[str, Sequence[Value]]]] = (
    ("network", "partition", ("leader", "follower", "host", "half"), {"style": STYLES, "from": ("replicas", "all")}),
    ("network", "resets", ("leader", "host", "all"), {"pause_ms": (500,)}),
    *(("replicas", kind, ("leader", *SOME), {}) for kind in BY_LANE),
    *((lane, kind, SOME, {}) for lane in ("hosts", "etcd") for kind in BY_LANE),
    ("replicas", "tail_loss", ("leader", "follower", "majority", "all"), {}),
    ("replicas", "full_disk", ("one", "follower", "leader"), {}),
    ("hosts", "host_removed", ("one",), {}),
    ("hosts", "clock_rate", ("one",), {"ppm": (-9500, 9500)}),
)
"""Lane, kind, targets and parameters of what is drawn."""
ON_OWN_DISK = ("tail_loss", "full_disk")
"""Kinds that know the files of the embedded engine."""
OF_WORKERS = ("blocked", "hung", "crashed", "reloaded")
ON_ONE = ("full_disk", "host_removed", *OF_WORKERS)
"""Kinds that hit a single process or web server."""
PPM_MIN = 2000
"""The proof of a `clock_rate` compares readings that are 2 s apart, and a reading can be half a millisecond off."""


def draw(seed: int) -> Schedule:
    """The schedule of a seed: one fault after the other in each lane, and a cluster that they can happen to."""
    random, faults, engine = Random(f"schedule/{seed}"), list[FaultSpec](), ENGINES[seed % len(ENGINES)]
    replicas, hosts = SIZES[seed % len(SIZES)]
    for lane in dict.fromkeys(lane for lane, *_ in RANDOM_FAULTS):
        if lane == "etcd" != engine:
            continue
        kinds = [each for each in RANDOM_FAULTS if each[0] == lane and (engine != "etcd" or each[1] not in ON_OWN_DISK)]
        at_s = random.uniform(0.5, 4.0)
        while at_s < DURATION_S - LONG_S:
            _, kind, targets, choices = random.choice(kinds)
            duration_s = LONG_S if kind == "full_disk" else random.choice(DURATIONS_S)
            parameters = {name: random.choice(values) for name, values in choices.items()}
            target = random.choice(targets)
            if target == "follower" and replicas == 1:
                target = "leader"
            faults.append(FaultSpec(kind, round(at_s, 1), duration_s, lane, target, parameters))
            at_s += duration_s + random.uniform(2.5, 7.0)
    name = f"seed-{seed}-{engine}"
    return Schedule(name, seed, DURATION_S, tuple(faults), engine=engine, replicas=replicas, hosts=hosts)


# -- schedules that people write -------------------------------------------------------------------------


def check(schedule: Schedule, kinds: Collection[str]) -> None:
    """Raise ValueError if a schedule names an engine, web server, kind, target or parameter that does not exist, if
    its times do not fit, or if its lanes can undo each other's faults: the run would not try what it says."""
    _check_cluster(schedule)
    for fault in schedule.faults:
        choices = next((choices for _, kind, _, choices in RANDOM_FAULTS if kind == fault.kind), {})
        names, generated = _list_targets(schedule, fault)
        given: list[tuple[str, Value, Collection[Value]]] = [("kind", fault.kind, sorted(kinds))]
        if fault.target not in generated:
            named = [fault.target] if fault.kind in ON_ONE else fault.target.split(",")
            # `World.pick` understands a word such as "leader" only if the word is the whole target.
            given += [("target", name, names if len(named) > 1 else [*names, *generated]) for name in named]
        for name, value in fault.parameters.items():
            given.append(("parameter", name, list(choices)))
            if name in choices and isinstance(choices[name][0], str):
                given.append((name, value, choices[name]))
        where = f"{schedule.name}: {fault.kind} at {fault.at_s:g} s in lane {fault.lane!r}"
        if min(fault.at_s, fault.duration_s) < 0:
            raise ValueError(f"{where}: at_s and duration_s ({fault.duration_s:g}) must not be negative")
        if len(set(targets := fault.target.split(","))) < len(targets):
            raise ValueError(f"{where}: target {fault.target!r} has a name twice")
        if fault.kind in OF_WORKERS and not schedule.web_server:
            raise ValueError(f"{where}: this fault needs a web_server")
        if fault.kind in ON_OWN_DISK and schedule.engine == "etcd":
            raise ValueError(f"{where}: this fault needs the engine pysyncobj")
        for what, value, allowed in given:
            if value not in allowed:
                by_lane = what == "target" and fault.kind in BY_LANE
                hint = " (in lanes other than 'replicas' and 'etcd' this fault hits hosts)" if by_lane else ""
                raise ValueError(f"{where}: {what} {value!r} is none of: {', '.join(map(str, allowed)) or '-'}{hint}")
        for name, values in choices.items():
            if isinstance(values[0], int) and not isinstance(fault.parameters.get(name), int):
                raise ValueError(f"{where}: parameter {name!r} must be a number, like {values[0]}")
    _check_times(schedule)
    _check_lanes(schedule)
    _check_web_server(schedule)


def _check_cluster(schedule: Schedule) -> None:
    if schedule.engine not in ENGINES:
        raise ValueError(f"{schedule.name}: engine {schedule.engine!r} is none of: pysyncobj, etcd")
    if schedule.engine != "etcd" and schedule.replicas not in {1, 3, 5}:
        raise ValueError(f"{schedule.name}: replicas {schedule.replicas} is none of: 1, 3, 5")
    if schedule.web_server not in {"", "uvicorn", "gunicorn"}:
        raise ValueError(f"{schedule.name}: web_server {schedule.web_server!r} is none of: uvicorn, gunicorn")


def _check_times(schedule: Schedule) -> None:
    """Raise ValueError if replicas would refuse the times, if the suite could not keep to a time, or if the drift of a
    clock could not be proved."""
    if not 0 < schedule.settle_s <= DEADLINE_S:
        raise ValueError(f"{schedule.name}: settle_s {schedule.settle_s:g} must be above 0 and at most {DEADLINE_S:g}")
    for pause_ms in (int(fault.parameters["pause_ms"]) for fault in schedule.faults if fault.kind == "resets"):
        if pause_ms < 0:
            raise ValueError(f"{schedule.name}: pause_ms {pause_ms} must not be negative")
    try:
        click.command()(HOST_FLAGS(lambda: None)).make_context("serve", list(serve_flags(schedule)))
    except click.UsageError as error:
        raise ValueError(f"{schedule.name}: times: {error.format_message()}") from None
    if problem := schedule.times.find_problem():
        raise ValueError(f"{schedule.name}: times: {problem}")
    for ppm in (int(fault.parameters["ppm"]) for fault in schedule.faults if fault.kind == "clock_rate"):
        if abs(ppm) < PPM_MIN:
            raise ValueError(f"{schedule.name}: ppm {ppm} is too small to be measured: use {PPM_MIN} or more")
        if ppm <= -1_000_000:
            raise ValueError(f"{schedule.name}: ppm {ppm} would stop the clock: use more than -1000000")


def _check_web_server(schedule: Schedule) -> None:
    """Raise ValueError if a fault that is made for the process of one host would hit a web server instead."""
    for fault in schedule.faults if schedule.web_server else ():
        pauses_hosts = fault.kind == "pause" and fault.lane not in {"replicas", "etcd"}
        if pauses_hosts or fault.kind in {"host_removed", "clock_rate"}:
            text = f"{fault.kind} is not made for the hosts in the workers of a web_server: use {', '.join(OF_WORKERS)}"
            raise ValueError(f"{schedule.name}: {text}")


def _check_lanes(schedule: Schedule) -> None:
    """Raise ValueError if faults of links are in several lanes, or a lane is almost that of replicas or of etcd."""
    for lane in (fault.lane for fault in schedule.faults if fault.kind in BY_LANE):
        if (meant := get_close_matches(lane.lower(), ("replicas", "etcd"), cutoff=0.75)) and lane not in meant:
            raise ValueError(f"{schedule.name}: in lane {lane!r}: faults would hit hosts; did you mean {meant[0]!r}?")
    if len(lanes := {fault.lane for fault in schedule.faults if fault.kind in OF_LINKS}) > 1:
        text = f"partition and resets need one lane, not {', '.join(sorted(lanes))}: the end of one heals every link"
        raise ValueError(f"{schedule.name}: {text}")


def _list_targets(schedule: Schedule, fault: FaultSpec) -> tuple[list[str], tuple[str, ...]]:
    """Return the names that a fault can hit, and the words by which it can draw some of them."""
    hosts = [f"h{number}" for number in range(1, schedule.hosts + 1)]
    replicas = [f"replica-{number}" for number in range(1, schedule.replicas + 1)]
    some = ("one",) if fault.kind in ON_ONE else ("one", "majority", "all")
    roles = ("leader", "follower") if schedule.replicas > 1 else ("leader",)
    if fault.kind in OF_LINKS:
        return [*replicas, *hosts, "c1", "c2"], (*some, *roles, "host", "half")
    by_lane = fault.kind in BY_LANE
    if fault.kind in ON_OWN_DISK or (by_lane and fault.lane == "replicas"):
        return replicas, (*some, *roles)
    if by_lane and fault.lane == "etcd":
        return ([name.replace("replica", "etcd") for name in replicas], some) if schedule.engine == "etcd" else ([], ())
    return hosts, () if fault.kind in OF_WORKERS else some
