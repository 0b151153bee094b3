"""Checks `EventuallyServed`: recovery after the heal, and failovers while a fault lasts."""

import math
import re
from collections.abc import Iterator, Sequence
from itertools import pairwise, product

from attrs import frozen

from harness.checkers.activations import TURN
from harness.checkers.history import NOBODY, History, Operation, Outcome, RecordedFault
from harness.checkers.processes import FAILURE, MS
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

DRAINED_WITHIN_MS = 15_000
"""The bound until others serve the actors of a host that is unreachable, but renews its lease."""


@frozen
class Failover:
    """A long, isolated fault. `problem` is empty if service resumed in time.

    `took_ms` is, for a host, the time until another host was granted its slots; for replicas or etcd members, the
    longest time without an acknowledged write, or the pause that exceeded the bound.
    """

    fault: RecordedFault
    problem: str
    took_ms: int


def check_recovery(history: History) -> CheckResult:
    """Check `EventuallyServed` for a fault-free cluster.

    Returns:
        Valid if a mark write succeeded within its bound (plus harness stalls), and after the heal all hosts rejoined
        and every actor and replica responded.
    """
    stats = {"settled": sum(1 for _ in history.iter_notes("settled"))}
    problems = [note.fields["text"] for note in history.iter_notes(FAILURE) if note.fields["unsettled"]]
    writes = _list_acknowledged(history, "write")
    for whole in history.iter_notes("whole"):
        answered = (each.returned_ns or 0 for each in writes)
        end_ns = min((at_ns for at_ns in answered if at_ns > whole.at_ns), default=history.span_ns()[1])
        waited_ms, bound_ms = (end_ns - whole.at_ns) // MS, whole.fields["writes_within_ms"]
        if waited_ms > bound_ms + _stalled_ms(history, whole.at_ns, end_ns):
            problems.append(f"no mark was written for {waited_ms} ms by a healthy cluster; the bound is {bound_ms} ms")
    if problems:
        return CheckResult("recovery", Verdict.INVALID, tuple(problems), stats)
    return pass_if_exercised("recovery", "settled", stats, "the run ended before the cluster settled")


def check_failover(history: History) -> CheckResult:
    """Other hosts take over from a silent host, and a majority of replicas or etcd members serves without the rest."""
    hosts, minorities = list(find_host_failovers(history)), list(find_lost_minorities(history))
    stats = {"failovers": len(hosts) + len(minorities), "lost_hosts": len(hosts), "lost_minorities": len(minorities)}
    problems = tuple(
        f"{each.problem} during its {each.fault.kind} at {each.fault.begun_ns / MS:.3f} ms"
        for each in hosts + minorities
        if each.problem
    )
    if problems:
        return CheckResult("failover", Verdict.INVALID, problems, stats)
    return pass_if_exercised("failover", "failovers", stats, "no long, isolated fault showed a failover")


def _list_acknowledged(history: History, *functions: str) -> list[Operation]:
    return [each for each in history.operations if each.function in functions and each.outcome is Outcome.OK]


def _longest_gap_ms(operations: Sequence[Operation], since_ns: int, until_ns: int) -> int:
    times_ns = sorted(each.returned_ns or 0 for each in operations if since_ns < (each.returned_ns or 0) < until_ns)
    return max(after - before for before, after in pairwise([since_ns, *times_ns, until_ns])) // MS


def _stalled_ms(history: History, since_ns: int, until_ns: int) -> int:
    """Return how long the harness was stalled in this interval. Stalls are recorded when they end."""
    stalls = ((note.at_ns - int(note.fields["late_ms"]) * MS, note.at_ns) for note in history.iter_notes("stall"))
    return sum(max(0, min(end_ns, until_ns) - max(begun_ns, since_ns)) for begun_ns, end_ns in stalls) // MS


def _find_isolated_spans(history: History, fault: RecordedFault) -> Iterator[tuple[int, int]]:
    """Yield the intervals that overlap this fault and have no other active fault.

    Each runs from the end of another fault (0 if none) until the next one starts or this one ends. Faults without a
    target are ignored.
    """
    others = ((each.begun_ns, each.ended_ns) for each in history.faults if each is not fault and each.target != NOBODY)
    calm_ns = 0
    for begun_ns, ended_ns in sorted([*others, (fault.ended_ns, fault.ended_ns)]):
        if max(calm_ns, fault.begun_ns) < begun_ns <= fault.ended_ns:
            yield calm_ns, begun_ns
        calm_ns = max(calm_ns, ended_ns)


def find_lost_minorities(history: History) -> Iterator[Failover]:
    """Yield a `Failover` for each isolated fault that hit a replica or etcd minority for longer than the bound."""
    calls = [each for each in history.operations if each.key.startswith("list/") and each.outcome is Outcome.OK]
    writes, changes = (
        _list_acknowledged(history, "write"),
        _list_acknowledged(history, "write", "join", "leave", "remove"),
    )
    has_sidecars = any(history.iter_notes("order"))
    for group, fault in product(history.iter_notes("group"), history.faults):
        hit, members = set(fault.target.partition(" ")[0].split(",")), set(group.fields["members"])
        demanded = {"no actor responded": calls, "no mark was written": writes}
        hosts = {name for name in hit if re.fullmatch(r"h\d+", name)}
        hit -= hosts
        if hosts or has_sidecars:  # the actors of lost hosts wait for a failover, and sidecars run none
            del demanded["no actor responded"]
        bound_ms, recovers_ns = group.fields["serves_within_ms"], group.fields["recovers_within_ms"] * MS
        alone = (
            (max(fault.begun_ns, calm_ns + recovers_ns), end_ns)
            for calm_ns, end_ns in _find_isolated_spans(history, fault)
        )
        long = [(alone_ns, end_ns) for alone_ns, end_ns in alone if (end_ns - alone_ns) // MS > bound_ms]
        # The resets of a leader's links can hit each of its requests without deposing it.
        if not (fault.effect and long and hit <= members and 0 < 2 * len(hit) < len(members)) or fault.kind == "resets":
            continue
        problem, took_ms = "", max(_longest_gap_ms(changes, *span) for span in long)
        for (what, operations), (alone_ns, end_ns) in product(demanded.items(), long):
            answered = (each.returned_ns or 0 for each in operations)
            times_ns = sorted(at_ns for at_ns in answered if alone_ns < at_ns < end_ns)
            for since_ns, until_ns in pairwise([alone_ns, *times_ns, end_ns]):
                waited_ms = (until_ns - since_ns) // MS
                if waited_ms > bound_ms and waited_ms - _stalled_ms(history, since_ns, until_ns) > bound_ms:
                    problem = f"{what} for {waited_ms} ms (the bound is {bound_ms} ms) without {fault.target}"
                    took_ms = max(took_ms, waited_ms)
        gone_ns, back_ns = _silence_ns(history, fault)  # success shows a failover only if the minority stayed away
        stayed_away = fault.kind not in {"restart", "tail_loss"} and any(
            (min(end_ns, back_ns) - max(alone_ns, gone_ns)) // MS > bound_ms for alone_ns, end_ns in long
        )
        # Stalls can excuse an outage as long as the fault, which is no evidence of a failover.
        resumed = all(
            any(gone_ns < each.called_ns and (each.returned_ns or 0) < back_ns for each in operations)
            for operations in demanded.values()
        )
        if problem or (stayed_away and resumed):
            yield Failover(fault, problem, took_ms)


def find_host_failovers(history: History) -> Iterator[Failover]:
    """Yield a `Failover` for each isolated fault that silenced one busy host for longer than the bound.

    Only time with a leader counts. Another host must get the slots within the bound. It must also serve a call, but
    only if one started after the bound, because callers abandon some actors.
    """
    silent_ms = next((note.fields["within_ms"] for note in history.iter_notes("failover")), math.inf)
    replicas = next((set(note.fields["members"]) for note in history.iter_notes("group")), set())
    writes = _list_acknowledged(history, "write")
    leading = [note for note in history.iter_notes("replica") if note.fields.get("leads")]
    for fault in history.faults:
        # A fault that also hits callers or a minority of the replicas, as "replica-1,h1,c2", silences only one host.
        hit = set(fault.target.split(","))
        lost = hit & replicas if 2 * len(hit & replicas) < len(replicas) else set()
        host = ",".join(name for name in hit - lost if not re.fullmatch(r"c\d+", name))
        calm_ns, end_ns = next(_find_isolated_spans(history, fault), (fault.ended_ns, fault.ended_ns))
        keys = {
            f"list/{note.fields['actor'].partition('/')[2]}"
            for note in history.iter_notes(TURN)
            if note.fields["host"] == host and calm_ns < note.fields["begun_ns"] < fault.begun_ns
        }
        if fault.kind not in {"kill", "pause", "partition", "blocked_port"} or not fault.effect or not keys:
            continue
        bound_ms = max(silent_ms, DRAINED_WITHIN_MS) if fault.kind == "blocked_port" else silent_ms
        since_ns, back_ns = _silence_ns(history, fault)
        end_ns = min(end_ns, back_ns)
        if lost:  # only a leader on the majority side can detect the failure
            others = (note.at_ns for note in leading if note.at_ns > since_ns and note.fields["replica"] not in lost)
            since_ns = min(others, default=end_ns)
        # A leader that the fault wedges writes no mark. Its last mark shows that it had a quorum after other faults.
        answered = (each.returned_ns or 0 for each in writes if each.called_ns > calm_ns)
        written_ns = max((at_ns for at_ns in answered if at_ns < fault.begun_ns), default=0)
        is_led = written_ns > 0 and _keeps_its_leader(history, written_ns, end_ns)
        led_ns = since_ns if is_led else _next_write_ns(writes, since_ns, end_ns)
        is_long = (end_ns - led_ns) // MS > bound_ms
        for stall in sorted(history.iter_notes("stall"), key=lambda note: note.at_ns):
            begun_ns = stall.at_ns - stall.fields["late_ms"] * MS
            if since_ns < stall.at_ns and begun_ns <= led_ns + bound_ms * MS:  # a stalled leader restarts its wait
                since_ns = stall.at_ns
                led_ns = since_ns if is_led else _next_write_ns(writes, since_ns, end_ns)
        taken_ns = min((at_ns for at_ns in _takeovers_ns(history, host) if at_ns > fault.begun_ns), default=end_ns)
        # Stalls excuse a missing takeover. One that happened despite them is still evidence of a failover.
        if not is_long or ((end_ns - led_ns) // MS <= bound_ms and taken_ns >= end_ns):
            continue
        calls = [each for each in history.operations if each.key in keys and each.called_ns > since_ns]
        calls = [each for each in calls if each.returned_ns is not None and each.returned_ns < end_ns]
        late = (each for each in calls if (each.called_ns - led_ns) // MS > bound_ms)
        is_overdue = any(not _stalled_ms(history, each.called_ns, each.returned_ns or 0) for each in late)
        # A partitioned host keeps serving until its lease expires.
        its_own = {note.fields.get("token") for note in history.iter_notes(TURN) if note.fields["host"] == host}
        is_answered = any(each.outcome is Outcome.OK and str(each.number) not in its_own for each in calls)
        problem = ""
        if taken_ns > led_ns + bound_ms * MS:
            problem = f"no other host took over from {fault.target} within {bound_ms} ms"
        # A caller that the fault cuts off reaches no successor, and an operation does not name its caller.
        elif is_overdue and host == fault.target and not is_answered:
            problem = f"no successor of {host} served a call"
        yield Failover(fault, problem, max(0, taken_ns - _silence_ns(history, fault)[0]) // MS)


def _takeovers_ns(history: History, host: str) -> Iterator[int]:
    """Yield the times at which other hosts were granted slots last held by `host`."""
    held = set[int]()
    for note in sorted(history.iter_notes("granted"), key=lambda note: note.at_ns):
        slots = set(range(note.fields["first"], note.fields["first"] + note.fields["count"]))
        if note.fields["host"] == host:
            held |= slots
        elif held & slots:
            held -= slots
            yield note.at_ns


def _silence_ns(history: History, fault: RecordedFault) -> tuple[int, int]:
    """Return the interval in which a fault actually silenced its process.

    A pause or full disk takes effect only when the process stops, and a process can participate as soon as it restarts.
    """
    during = (note for note in history.iter_notes("process") if fault.begun_ns <= note.at_ns <= fault.ended_ns)
    names = fault.target.partition(" ")[0].split(",")
    at_ns = {note.fields["what"]: note.at_ns for note in during if note.fields["name"] in names}
    bounds = {"pause": ("stopped", ""), "kill": ("", "started"), "full_disk": ("exited", "started")}
    gone, back = bounds.get(fault.kind, ("", ""))
    return at_ns.get(gone, fault.begun_ns), at_ns.get(back, fault.ended_ns)


def _next_write_ns(writes: Sequence[Operation], since_ns: int, default_ns: int) -> int:
    """Return when the first write sent after `since_ns` was acknowledged, proving that a leader had a quorum."""
    return min((each.returned_ns or 0 for each in writes if each.called_ns > since_ns), default=default_ns)


def _keeps_its_leader(history: History, since_ns: int, until_ns: int) -> bool:
    """Whether one replica led in one epoch at each of its polls in this time, and no other replica led."""
    polls = [note.fields for note in history.iter_notes("replica") if since_ns < note.at_ns < until_ns]
    leaders = {poll["replica"] for poll in polls if poll.get("leads")}
    states = {(poll["replica"], poll.get("leads"), poll.get("epoch")) for poll in polls if poll["replica"] in leaders}
    return len(states) == 1
