"""Rejects a schedule that would not test what it says, before any process starts."""

from collections.abc import Collection
from difflib import get_close_matches

import click

from callboard.cli.host_flags import HOST_FLAGS
from callboard.core.state.shards import SHARDS_MAX
from callboard.core.state.versions import Policy
from harness.checkers.history import History
from harness.cluster.processes import DEADLINE_S
from harness.faults.application import PROGRAM, SERVICE_PROGRAM, accepts_application, check_loads
from harness.faults.nemesis import NEMESES
from harness.faults.schedules import ENGINES, SERVICE_LANE, STORES, FaultSpec, Schedule, Value, serve_flags
from harness.faults.service.controls import MISTAKES
from harness.faults.verdicts import judge_schedule, list_checkers
from harness.faults.web_servers import SERVERS
from harness.workloads.catalog import NAMES


def check(schedule: Schedule) -> None:
    """Raise ValueError, naming the field and its value, if the schedule is invalid."""
    where = schedule.name
    try:
        _check_service(schedule)
        _check_cluster(schedule)
        _check_times(schedule)
        for fault in schedule.faults:
            where = f"{schedule.name}: {fault.kind} at {fault.at_s:g} s in lane {fault.lane!r}"
            _check_fault(schedule, fault)
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from None
    if len(lanes := {fault.lane for fault in schedule.faults if NEMESES[fault.kind].hits in {"links", "polls"}}) > 1:
        text = f"link faults need one lane, not {', '.join(sorted(lanes))}: ending one heals every link"
        raise ValueError(f"{schedule.name}: {text}")


def _check_choice(field: str, value: Value, allowed: Collection[Value], hint: str = "") -> None:
    if value not in allowed:
        raise ValueError(f"{field} {value!r} must be one of: {', '.join(map(str, allowed)) or '-'}{hint}")


def _check_service(schedule: Schedule) -> None:
    if service := schedule.service:
        if not service.agents <= service.shards <= SHARDS_MAX:
            raise ValueError(
                f"shards {service.shards} must be from {service.agents}, one for each agent, to {SHARDS_MAX}"
            )
        if service.bug:
            _check_choice("the service's bug", service.bug, MISTAKES)
    elif not schedule.hosts:
        raise ValueError("hosts is 0, which needs a service")
    if not schedule.hosts and (schedule.policy, schedule.store) != (Policy.EXCLUSIVE, "sqlite"):
        raise ValueError("policy and store do not apply to a schedule without hosts")
    if schedule.has_tls and schedule.hosts:
        raise ValueError("has_tls needs a schedule without hosts")


def _check_cluster(schedule: Schedule) -> None:
    _check_choice("engine", schedule.engine, ENGINES)
    _check_choice("store", schedule.store, STORES)
    if schedule.engine != "etcd":
        _check_choice("replicas", schedule.replicas, (1, 3, 5))
    elif schedule.has_short_log:
        raise ValueError("has_short_log is true, but engine etcd has no Raft log of its own")
    if schedule.web_server:
        _check_choice("web_server", schedule.web_server, SERVERS)
    if schedule.policy is Policy.BARRIER and (schedule.web_server or schedule.store != "sqlite"):
        given = f"web_server {schedule.web_server!r}" if schedule.web_server else f"store {schedule.store!r}"
        raise ValueError(f"{given} does not apply to policy barrier, whose sidecars run no actors")
    for name in schedule.workloads:
        _check_choice("workloads", name, NAMES)
    if schedule.has_cleanup and (
        schedule.web_server or "sessions" not in list_checkers(schedule.policy, schedule.workloads)
    ):
        raise ValueError("has_cleanup needs policy exclusive and the workload sessions, and excludes web_server")
    if schedule.application:
        if schedule.workloads or not accepts_application(schedule):
            raise ValueError("application needs policy exclusive and empty workloads, and excludes web_server and bug")
        check_loads(schedule.application, PROGRAM if schedule.hosts else SERVICE_PROGRAM)
    for field in ("expect", "require"):
        for name in getattr(schedule, field):
            _check_choice(field, name, [each.checker for each in judge_schedule(History(), schedule)])
    if schedule.finding and not schedule.expect:
        raise ValueError(f"finding {schedule.finding!r} needs a checker in expect")


def _check_times(schedule: Schedule) -> None:
    if not 0 < schedule.settle_s <= DEADLINE_S:
        raise ValueError(f"settle_s {schedule.settle_s:g} must be above 0 and at most {DEADLINE_S:g}")
    try:
        click.command()(HOST_FLAGS(lambda: None)).make_context("serve", list(serve_flags(schedule)))
    except click.UsageError as error:
        raise ValueError(f"times: {error.format_message()}") from None
    if problem := schedule.times.find_problem():
        raise ValueError(f"times: {problem}")


def _check_fault(schedule: Schedule, fault: FaultSpec) -> None:
    _check_choice("kind", fault.kind, sorted(NEMESES))
    nemesis = NEMESES[fault.kind]
    fault = nemesis.add_defaults(fault)
    if min(fault.at_s, fault.duration_s) < 0:
        raise ValueError(f"at_s and duration_s ({fault.duration_s:g}) must not be negative")
    for name, value in fault.parameters.items():
        _check_choice("parameter", name, nemesis.parameters)
        if problem := nemesis.parameters[name].find_problem(value):
            raise ValueError(f"{name} {value!r} {problem}")
    for name in sorted(nemesis.parameters.keys() - fault.parameters.keys()):
        raise ValueError(f"parameter {name!r} must be a number, like {nemesis.parameters[name].values[0]}")
    if problem := nemesis.find_problem(fault, schedule):
        raise ValueError(problem)
    _check_target(schedule, fault)


def _check_target(schedule: Schedule, fault: FaultSpec) -> None:
    nemesis, hint = NEMESES[fault.kind], ""
    hits: str = nemesis.hits
    if fault.lane == SERVICE_LANE or hits in {"agents", "polls"}:
        if fault.lane != SERVICE_LANE or not schedule.service:
            raise ValueError(f"this fault needs a service, and the lane {SERVICE_LANE!r}")
        hits = {"processes": "service processes", "hosts": "agents"}.get(hits, hits)
        if fault.kind in {"clock_rate", "slots_swapped"}:
            raise ValueError("this fault applies only to Python hosts")
    elif hits == "processes":
        if (
            similar_lanes := get_close_matches(fault.lane.lower(), ("replicas", "etcd"), cutoff=0.75)
        ) and fault.lane not in similar_lanes:
            raise ValueError(f"this fault would hit hosts; did you mean {similar_lanes[0]!r}?")
        hits = fault.lane if similar_lanes else "hosts"
        hint = " (in lanes other than 'replicas' and 'etcd' this fault hits hosts)"
    hosts, replicas = schedule.host_names, [f"replica-{number}" for number in range(1, schedule.replicas + 1)]
    some = ["one"] if nemesis.single else ["one", "majority", "all"]
    roles = ["leader", "follower"] if schedule.replicas > 1 else ["leader"]
    services, agents = list(schedule.agent_names), list(schedule.agent_names.values())
    names, words = {
        "service processes": ([*agents, *services, *replicas], ["leader"]),
        "agents": (agents, []),
        "polls": (services, []),
        "links": (
            [*replicas, *hosts, *agents, "c1", "c2"],
            [*some, *roles, "host", *([] if nemesis.single else ["half"])],
        ),
        "replicas": (replicas, [*some, *roles]),
        "etcd": ([name.replace("replica", "etcd") for name in replicas], some)
        if schedule.engine == "etcd"
        else ([], []),
        "hosts": (hosts, some),
        "workers": (hosts, []),
    }[hits]
    targets = [fault.target] if nemesis.single else fault.target.split(",")
    if len(set(targets)) < len(targets):
        raise ValueError(f"target {fault.target!r} has a name twice")
    for target in targets:
        # `World.pick` understands a word such as "leader" only as the whole target.
        _check_choice("target", target, names if len(targets) > 1 else [*names, *words], hint)
