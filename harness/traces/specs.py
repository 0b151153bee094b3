"""The trace specifications, with their constants and line encodings."""

from collections.abc import Mapping, Sequence
from itertools import accumulate, takewhile
from pathlib import Path
from typing import Any

from harness.modelcheck.traces import Line, Trace, TraceSpec
from harness.traces import barrier, eventual, membership, messages, receipt_runs
from harness.traces.leases import PPM_PER_TICK, UNIT
from harness.traces.runs import HANDOFF

HERE = Path(__file__).resolve().parent
SPECIFICATIONS = HERE.parents[1] / "tla"


def _number_lives(traces: Sequence[Trace]) -> dict[str, int]:
    """Return the constants for numbering incarnations across a batch of traces.

    Incarnation k of host n gets the number k * Names + n, so that all traces can share one HostOf.
    """
    names = max(trace.constants["names"] for trace in traces)
    lives = [life for trace in traces for _, life in trace.constants["lives"].values()]
    return {"Names": max(names, 1), "Numbers": max(names, 1) * (max(lives, default=0) + 1)}


def _renumber_incarnations(line: Line, trace: Trace, traces: Sequence[Trace]) -> Line:
    data = _number_lives(traces)

    def number(who: int) -> int:
        name, life = trace.constants["lives"].get(who, (who, 0))
        return int(life) * data["Names"] + int(name) + 1 if who in trace.constants["lives"] else who

    def encoded(key: str, value: Any) -> Any:
        if key in {"i", "o"}:
            return number(value)
        if key in {"p", "m", "t"}:
            return {number(each) for each in value}
        return value

    return {key: encoded(key, value) for key, value in line.items()}


EXCLUSIVE = TraceSpec(
    path=HERE / "TraceExclusiveHandoff.tla",
    directory=SPECIFICATIONS / "handoff",
    constants=lambda _: (
        "Incarnations <- TraceIncarnations",
        "HostOf <- TraceHostOf",
        "Slots = {1}",
        "FirstMembers = {}",
    ),
    invariants=("TurnsTypeOK", "SingleActivation", "PendingCoversGrants"),
    data=_number_lives,
    encode=_renumber_incarnations,
)


RETAINED = TraceSpec(
    path=HERE / "TraceRetainedActors.tla",
    directory=SPECIFICATIONS / "handoff",
    constants=lambda traces: (
        "Hosts <- TraceHosts",
        f"MaxVersion = {max(trace.constants['versions'] for trace in traces)}",
    ),
    invariants=(
        *("TypeOK", "SingleActivation", "PendingCoversGrants"),
        *("HoldersAreOwners", "ReportsAreTrue", "OthersAreClear", "OwnersAreAlone"),
    ),
    data=lambda traces: {"HostCount": max(trace.constants["hosts"] for trace in traces)},
)


def _collect_clocks(traces: Sequence[Trace]) -> dict[str, Any]:
    leaders = max(len(trace.constants["clocks"]["rates"]) for trace in traces)
    return {"Epochs": leaders, "Clocks": [trace.constants["clocks"] for trace in traces]}


def _leases_constants(traces: Sequence[Trace]) -> tuple[str, ...]:
    settings = traces[0].constants["settings"]
    rate = settings["rate_error_ppm"] // PPM_PER_TICK
    return (
        *("Hosts = {1}", "Replicas <- TraceReplicas", f"Unit = {UNIT}"),
        *(f"Slow = {UNIT - rate}", f"Fast = {UNIT + rate}"),
        *(f"{name.capitalize()} = {settings[f'{name}_ms']}" for name in ("lease", "drain", "margin")),
    )


LEASES = TraceSpec(
    path=HERE / "TraceLeases.tla",
    directory=SPECIFICATIONS / "leases",
    constants=_leases_constants,
    invariants=("TypeOK", "GoneImpliesLeaseExpired", "PromptTurnsEndInside"),
    data=_collect_clocks,
)
"""All traces in a batch must have the same lease settings."""


def _collect_constants(traces: Sequence[Trace]) -> list[Mapping[str, Any]]:
    """Return the distinct constants of the traces. A mutated trace shares those of its original."""
    return list({id(trace.constants): trace.constants for trace in traces}.values())


def _collect_commands(traces: Sequence[Trace]) -> dict[str, Any]:
    """Number the commands, sessions and reads across all traces."""
    sources = _collect_constants(traces)
    commands = [command for source in sources for command in source["commands"]]
    first = list(accumulate((source["sessions"] for source in sources), initial=0))
    return {
        "CommandSessions": [
            first[at] + command[0] for at, source in enumerate(sources) for command in source["commands"]
        ],
        "CommandSequences": [command[1] for command in commands],
        "CommandJoins": [set(command[2]) for command in commands],
        "CommandLeaves": [set(command[3]) for command in commands],
        "SessionCount": first[-1],
        "ReadCount": max(source["reads"] for source in sources),
        "GenerationCount": max(source["generations"] for source in sources),
        "HostCount": len(membership.HOSTS),
    }


def _renumber(line: Line, trace: Trace, traces: Sequence[Trace]) -> Line:
    before = list(takewhile(lambda source: source is not trace.constants, _collect_constants(traces)))
    commands, sessions = (sum(count) for count in _compute_sizes(before))
    moves = {"c": 1 + commands, "r": 1, "s": sessions}
    return {key: value + moves[key] if key in moves else value for key, value in line.items()}


def _compute_sizes(sources: Sequence[Mapping[str, Any]]) -> tuple[list[int], list[int]]:
    return [len(source["commands"]) for source in sources], [source["sessions"] for source in sources]


MEMBERSHIP = TraceSpec(
    path=HERE / "TraceMembership.tla",
    directory=SPECIFICATIONS / "membership",
    constants=lambda _: (
        *("Hosts <- TraceHosts", "Sessions <- TraceSessions", "Commands <- TraceCommands", "Reads <- TraceReads"),
        *("SessionOf <- TraceSessionOf", "SeqOf <- TraceSeqOf", "BatchOf <- TraceBatchOf"),
        "Generations <- TraceGenerations",
    ),
    invariants=("TypeOK", "LinearizableMembership", "GenerationExact", "ApplyOnce"),
    data=_collect_commands,
    sources_max=12,
    encode=_renumber,
)


EVENTUAL = TraceSpec(
    path=HERE / "TraceEventualDissemination.tla",
    directory=SPECIFICATIONS / "eventual",
    constants=lambda _: (
        *("Hosts <- TraceHosts", "Owner <- TraceOwner", "Keys = {0}"),
        *("Isolation = TRUE", "SnapshotsAnyTime = TRUE"),
    ),
    invariants=("TypeOK", "InstalledIsCommitted"),
    data=lambda _: {"HostCount": len(eventual.HOSTS)},
)


BARRIER = TraceSpec(
    path=HERE / "TraceBarrierDissemination.tla",
    directory=SPECIFICATIONS / "barrier",
    constants=lambda _: (
        *("Hosts <- TraceHosts", "Owner <- TraceOwner", "Keys = {0, 1}"),
        *("LateOrders = FALSE", "TwoStepBatches = TRUE"),
    ),
    invariants=("TypeOK", "TableAgreement", "ConnectedAgreement", "ConnectedSingleActivation", "ServedOrWaiting"),
    data=lambda _: {"HostCount": len(barrier.HOSTS)},
)


RAFT = TraceSpec(
    path=HERE / "TraceRaftMembership.tla",
    directory=SPECIFICATIONS / "membership",
    constants=lambda _: (
        *('Replicas = {"A", "B", "C"}', 'Nobody = "nobody"', "Hosts = {}", "Sessions = {}", "Commands = {}"),
        *("Reads <- TraceReads", "Epochs = {}", "Indices = {}", "Generations = {}", "AsTheEngine <- Engine"),
        *("SessionOf <- TraceSessionOf", "SeqOf <- TraceSeqOf", "BatchOf <- TraceBatchOf"),
    ),
    invariants=(
        *("TypeOK", "OneLeaderInTerm", "LogMatching", "LinearizableMembership"),
        *("CommittedSurvives", "ReplicaAgreement"),
    ),
    data=lambda traces: {"ReadNames": max((trace.constants["reads"] for trace in traces), key=len)},
)


TURNS = TraceSpec(
    path=HERE / "TraceOverlappingTurns.tla",
    directory=SPECIFICATIONS / "stores",
    constants=lambda _: (
        "Turns = {}",
        *(f"{name} <- Trace{name}" for name in ("State", "Entries", "Reminders", "Messages", "Symmetry")),
    ),
    invariants=(
        *("TurnsAreAtomic", "ReadersSeeSavepoints", "FailedTurnsLeaveNothing", "RefusedTurnsLeaveNothing"),
        *("SeenIsStored", "EntriesFollowState", "DeletionIsFinal", "RemindersApplyOnce", "MessagesApplyOnce"),
    ),
    data=lambda traces: {"LastChange": max(trace.constants["changes"] for trace in traces)},
)


MESSAGES = TraceSpec(
    path=HERE / "TraceDurableMessages.tla",
    directory=SPECIFICATIONS / "stores",
    constants=lambda _: (
        *("MaxVersion = 1000", "Backlog = 0", 'Receivers = {"plain", "pipelined"}'),
        *("MaxDropped = 1000", "MaxDelayed = 0", f"MaxTime = {messages.TIME_MAX_S}", "Window <- TraceWindow"),
    ),
    invariants=("MessagesApplyOnce", "DropsFailNoNeighbor", "DelayedAreNeverEarly", "AlarmIsInTime"),
)


RECEIPTS = TraceSpec(
    path=HERE / "TraceReceipts.tla",
    directory=SPECIFICATIONS / "stores",
    constants=lambda _: (f"MaxCall = {2 * receipt_runs.CALLS}", f"MaxKey = {receipt_runs.CALLS}", "MaxAttempts = 1000"),
    invariants=("CallsApplyOnce", "AnswersAreTrue"),
    data=lambda traces: {
        "CallKeys": [trace.constants["keys"] for trace in traces],
        "CallArguments": [trace.constants["arguments"] for trace in traces],
    },
)


def _lending_constants(_traces: Sequence[Trace]) -> tuple[str, ...]:
    rate = HANDOFF.rate_error_ppm // 10_000  # in percent, because TLC's integers have 32 bits
    return (
        *("Clients <- TraceClients", "Descendants <- TraceClients", "Connections <- TraceConnections", "Unit = 1"),
        *(f"Slow = {100 - rate}", f"Fast = {100 + rate}", f"Lease = {HANDOFF.lease_ms}"),
        *(f"Max{name} = 100000" for name in ("Age", "Late", "Replies", "Fence", "Lives")),
    )


LENDING = TraceSpec(
    path=HERE / "TraceLentLease.tla",
    directory=SPECIFICATIONS / "agent",
    constants=_lending_constants,
    invariants=("ServesUnderGrant", "OneServiceServes", "FencesRise"),
    data=lambda traces: {
        "ClientCount": max(trace.constants["clients"] for trace in traces),
        "ConnectionCount": max(trace.constants["connections"] for trace in traces),
    },
)
