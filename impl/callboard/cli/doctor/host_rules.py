"""Finds what is wrong with hosts, from the leader's view of them and from their own answers to `callboard doctor`.

One finding joins a host's symptom (it is silent, has vanished, comes and goes, has no lease) and the cause that the
call to the host has shown. Troubles that the symptom does not explain get findings of their own.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from attrs import evolve

from callboard.cli.doctor.reports import DiagnosticReport, Finding, HostReport, Unanswered, format_remove_command
from callboard.cli.printing import escape_unprintable, format_age, format_duration, format_names, format_times
from callboard.core.state.host_history import FLAPS
from callboard.core.state.slot_records import Cause, HostFault
from callboard.protos.generated import actors_pb2, admin_pb2
from callboard.server.hosts.history import list_recent_losses
from callboard.server.hosts.views import explain_fault
from callboard.transport.identity import ANONYMOUS, Claim, HostIdentity, OperatorIdentity, ReplicaIdentity

FINDINGS_MAX = 10
"""Hosts that get findings of their own; one more finding names the others."""
STALLED_MS = 5000
"""Stalls of less in ten minutes happen on any busy computer, and cost no lease."""
FAILED_SHARE = 0.05
RAISED_SHARE = 0.5
"""As in the alert CallboardCallsFail: actors may raise exceptions on purpose, and so their share may be larger."""
FAILED_MIN = 3
REJECTED_WITHIN_S = 60
REJECTED_MIN = 3
"""Fewer refusals are a slip of somebody who has seen the error."""
RENEW = (
    "Write a new certificate and its key to the same files, or repair a file that cannot be read. No restart is needed."
)
NOT_DRAINED = " It keeps its slots because too few other hosts are healthy, or the leader has --no-auto-drain."
FAILURES = {
    "exception": ("actors raised exceptions", "Its log has their tracebacks."),
    "activation": ("actors could not be activated", "Look at their `on_activate` and their stored state."),
    "store": ("the state store was unavailable", "Look at the database, and at the network to it."),
    "cancelled": ("their turns were cancelled", "Look for turns that outlast a move of their actor, or the lease."),
    "busy": ("too many calls were waiting", "Look for slow turns, or for one actor that gets most calls."),
    "bad_call": ("the host could not accept them", "Compare the callers' code with the actors' methods."),
}
"""For each reason by which hosts count failed calls: what it means, and the remedy."""
FAULT_REMEDIES: dict[str, str] = {
    HostFault.CPU: "Check its CPU limit, swapping, and blocking calls in its event loop.",
    HostFault.LEASE: "Check its links to the replicas, and whether its process pauses.",
    HostFault.STORE: "Check its link to the database.",
    HostFault.PORT: "Check that other hosts can reach the address that it advertises.",
}


def check_hosts(found: DiagnosticReport) -> Iterator[Finding]:
    """The findings about hosts."""
    hosts, members = found.hosts, [each for each in found.hosts if each.is_member]
    no_connection = all(each.unanswered in {Unanswered.CLOSED, Unanswered.NO_ROUTE} for each in members)
    if len(members) > 1 and no_connection and not all(_describe_symptom(each, found) for each in members):
        hosts = [
            evolve(each, unanswered=Unanswered.NOT_ASKED) for each in hosts
        ]  # the calls have shown nothing of them
        yield Finding(
            f"This computer cannot connect to any of the {len(members)} hosts, so it could not examine them.",
            "Run callboard doctor where hosts can be reached. If callers cannot reach them either: a firewall?",
        )
    unhealthy = [(each, findings) for each in hosts if (findings := list(_check_host(each, found)))]
    for _, findings in unhealthy[:FINDINGS_MAX]:
        yield from findings
    if unhealthy[FINDINGS_MAX:]:
        names = format_names([each.name for each, _ in unhealthy[FINDINGS_MAX:]])
        yield Finding(f"These hosts have troubles too: {names}.", "See who is silent or was lost:", "callboard members")
    yield from _check_stores(found.hosts)
    yield from _check_reachability(found)


def _check_host(host: HostReport, found: DiagnosticReport) -> Iterator[Finding]:
    symptom, cause = _describe_symptom(host, found), _find_cause(host, found)
    faulty = _find_faulty(host, found)
    if faulty is not None:
        symptom = ". It ".join(filter(None, (symptom, f"is {explain_fault(faulty)}")))
    if symptom or cause:
        what, remedy = cause or ("", _suggest_remedy(host))
        if faulty is not None:
            remedy = remedy if cause else FAULT_REMEDIES.get(faulty.drained_for or faulty.fault, remedy)
            remedy += " It is readmitted once its probes pass." if faulty.drained_for else NOT_DRAINED
        command = ""
        if host.departed is not None and host.departed.has_vanished:
            remedy, command = f"{remedy} If it is not to come back:", format_remove_command(host.namespace, host.name)
        elif host.silent is not None:
            left = format_duration(host.silent.removed_in_ms)
            remedy = f"{remedy} Others get its slots in {left}, unless it comes back; if it is dead, sooner after:"
            command = format_remove_command(host.namespace, host.name)
        yield Finding(
            f"{_format_title(host)} {f'{symptom}. It ' if symptom and what else symptom}{what}.", remedy, command
        )
    if host.health is None:
        return
    for problem in host.health.certificate_problems:
        yield Finding(f"T{escape_unprintable(problem)[1:]}.", RENEW)
    explained = {"cancelled"} if symptom or cause or found.unconfirmed else set()
    if host.health.store_error:
        explained = {"store", "activation", "cancelled", "busy"}
    yield from _check_failed_calls(host, host.health, explained)


def _find_faulty(host: HostReport, found: DiagnosticReport) -> admin_pb2.Member | None:
    """Return the leader's entry of a faulty or drained host, unless `_check_stores` says all about it."""
    for each in found.handoff.faulty if found.handoff is not None else ():
        if (each.namespace, each.name) == (host.namespace, host.name):
            is_reported = each.fault == HostFault.STORE and host.health is not None and host.health.store_error
            return None if is_reported and not each.drained_for else each
    return None


def _format_title(host: HostReport) -> str:
    return f"Host {host.full_name}"


def _suggest_remedy(host: HostReport) -> str:
    """Say where to look if the call to the host has shown nothing."""
    losses = [] if host.departed is None else list_recent_losses(host.departed)
    if losses and losses[-1].cause == Cause.REPLACED:
        return (
            "See in the log of its service manager whether its process crashes or is killed, as for lack of memory. "
            "If not, two processes use the same name, or the host's database has failed over."
        )
    return "Its log, or that of its service manager, may say why."


def _describe_symptom(host: HostReport, found: DiagnosticReport) -> str:
    """What the cluster has seen of the host, as the rest of a sentence; empty if nothing unusual."""
    losses = [] if host.departed is None else list_recent_losses(host.departed)
    if len(losses) >= FLAPS:
        times = f"the cluster lost it {len(losses)} times in ten minutes"
        return f"comes and goes: {times}, last {format_age(losses[-1].ago_s)}, when {losses[-1].reason}"
    if host.departed is not None and host.departed.has_vanished:
        last = host.departed.departures[-1]
        return f"vanished {format_age(last.ago_s)}: {last.reason}"
    if host.silent is not None:
        return f"has not renewed its lease lately, and owns {host.silent.slots:,} slots"
    if losses and host.is_member:
        return f"was lost {format_age(losses[-1].ago_s)}, when {losses[-1].reason}, and has joined again"
    if host.health is not None and not host.health.has_lease and not found.unconfirmed:
        return "has no lease, and serves nothing"
    return ""


def _find_cause(host: HostReport, found: DiagnosticReport) -> tuple[str, str] | None:
    """What the call to the host has shown, as a sentence without its subject, and the remedy."""
    if host.health is None:
        return _explain_no_response(host, renews=not _describe_symptom(host, found) and found.handoff is not None)
    health = host.health
    if health.no_contact and not health.has_lease and not found.unconfirmed:
        what = f"runs, but no replica takes it (last attempt: {escape_unprintable(health.no_contact)})"
        return what, "See whether the network lets it through to the replicas, and what their logs say of it."
    return _explain_stalls(health.stalls) if sum(each.ms for each in health.stalls) >= STALLED_MS else None


def _explain_no_response(host: HostReport, *, renews: bool) -> tuple[str, str] | None:
    match host.unanswered:
        case Unanswered.CLOSED | Unanswered.NO_ROUTE if renews:
            what = f"has renewed its lease lately, but this computer cannot connect to its address {host.address}"
            remedy = "Correct the address that it advertises (`advertise=` of Host), or open its port."
            return what, f"{remedy} If it has only just ended, ask again."
        case Unanswered.CLOSED:
            what = f"does not run now: nothing listens at {host.address}"
            return what, "The last lines of its log, or that of its service manager, say what ended it."
        case Unanswered.NO_ROUTE:
            return f"cannot be reached at {host.address}", "See whether its computer runs, and is on the network."
        case Unanswered.MUTE:
            what = (
                f"accepts connections at {host.address}, but says nothing: it is frozen, or code blocks its event loop"
            )
            process = host.process_id or f"$(fuser {host.address.rpartition(':')[2]}/tcp)"
            return what, (
                f"On its computer, run `ps -o stat,pcpu -p {process}`. In state T it was stopped, and `kill -CONT` "
                "lets it go on; in any other state, look for code that blocks."
            )
        case Unanswered.HANGS_UP if host.is_member:
            what = f"ends the connections of this computer at {host.address} without an answer: "
            what += escape_unprintable(host.text)
            return what, "Its /healthz and its log say why. If it has only just ended, ask again."
        case Unanswered.CERTIFICATE if renews:
            what = f"has renewed its lease lately, but for this computer {escape_unprintable(host.text)}"
            return what, f"See that --tls-ca-file has its authority. If so: w{RENEW[1:]}"
        case Unanswered.CERTIFICATE:
            return f"runs, but {escape_unprintable(host.text)}", RENEW
        case Unanswered.OTHER if host.is_member:
            what = f"is not the process that answers at {host.address}: {escape_unprintable(host.text)}"
            return what, "Correct the address that it advertises (`advertise=` of Host), or its certificate."
        case _:
            return None


def _explain_stalls(stalls: Sequence[actors_pb2.Stall]) -> tuple[str, str]:
    """Name the cause that took the most time."""
    times = Counter[tuple[str, str]]()
    for each in stalls:
        times[each.cause, each.method] += each.ms
    (cause, method), total_ms = times.most_common(1)[0]
    same = [each for each in stalls if (each.cause, each.method) == (cause, method)]
    used = f"used {format_duration(sum(each.cpu_ms for each in same))} of processor time meanwhile"
    what = f"stood still {format_times(len(same))} in ten minutes, for {format_duration(total_ms)} in all"
    what += f", last {format_age(same[-1].ago_ms // 1000)}"
    if cause == "turn":
        remedy = "Move the blocking work of that method into asyncio.to_thread."
        return f"{what}: turns of {escape_unprintable(method)} blocked its event loop", remedy
    if cause == "computing":
        remedy = "Move that work to a thread or another process; PYTHONASYNCIODEBUG=1 has asyncio log slow callbacks."
        return f"{what}, and {used}: code outside of turns computes in its event loop", remedy
    remedy = "Look for SIGSTOP, a paused virtual machine, swapping or a limit of processor time."
    remedy += " If there is none, code outside of turns waits in a blocking call."
    return f"{what}, and {used}: the process was frozen, or got no processor", remedy


def _check_failed_calls(host: HostReport, health: actors_pb2.HostHealth, explained: set[str]) -> Iterator[Finding]:
    """`explained`: the reasons of failed calls for which another finding names the cause."""
    for failed in health.failed:
        share = RAISED_SHARE if failed.reason == "exception" else FAILED_SHARE
        if failed.count >= max(FAILED_MIN, share * health.turns) and failed.reason not in explained:
            unknown = f"of '{escape_unprintable(failed.reason)}'", "Look at its log."  # of a newer host
            meaning, remedy = FAILURES.get(failed.reason, unknown)
            if failed.store_taken and not health.store_error:
                remedy = "If you have just run `callboard namespace take-store`, ask again in a minute."
            yield Finding(
                f"{_format_title(host)} ran {health.turns:,} turns in the last minute, and {failed.count:,} calls "
                f"failed because {meaning}. The last was {escape_unprintable(failed.last)}.",
                remedy,
            )


def _check_stores(hosts: Sequence[HostReport]) -> Iterator[Finding]:
    """One finding for each namespace, since its hosts share one state store."""
    failing: dict[str, dict[str, actors_pb2.HostHealth]] = defaultdict(dict)
    for host in hosts:
        if host.health is not None and host.health.store_error:
            failing[host.namespace][host.name] = host.health
    for namespace, reasons in failing.items():
        store, first = f"The state store of namespace {namespace}", next(iter(reasons.values()))
        if first.store_taken:
            yield Finding(
                f"{store} belongs to another cluster, and refuses {format_names(list(reasons))}.",
                "If this cluster is to have the store, stop the hosts of the other cluster, and then:",
                f"callboard namespace take-store {namespace}",
            )
        else:
            yield Finding(
                f"{store} has failed within the last minute, at {format_names(list(reasons))}: "
                f"{escape_unprintable(first.store_error)}.",
                "Look at the database, and at the network to it. Calls that load or save state fail meanwhile.",
            )


def _check_reachability(found: DiagnosticReport) -> Iterator[Finding]:
    """Report hosts that answer this computer, but not other hosts."""
    callers: dict[tuple[str, str], dict[str, str]] = defaultdict(dict)
    for host in found.hosts:
        for name, reason in host.health.unreached.items() if host.health is not None else ():
            callers[host.namespace, name][host.name] = escape_unprintable(reason)
    for host in found.hosts:
        reasons = callers.get((host.namespace, host.name))
        if reasons and host.health is not None and _find_cause(host, found) is None:
            yield Finding(
                f"{_format_title(host)} answers this computer, but calls from {format_names(list(reasons))} "
                f"do not reach it: {next(iter(reasons.values()))}.",
                f"See that the network lets these hosts through to {host.address}.",
            )


def describe_rejections(found: DiagnosticReport) -> Iterator[tuple[str, bool]]:
    """Yield a sentence for each caller that replicas refused in the last day, the newest first, and whether this is a
    finding: it goes on, the caller has a name, and no other finding is about the caller. An operator's refusals are
    no finding: one command is refused many times, and then ends with an error of its own."""
    seen: dict[tuple[str, str, Claim], list[tuple[int, int, str]]] = defaultdict(list)
    for name, reply in sorted(found.replies.items()):
        for each in reply.health.rejections:
            ago_s = max(0, reply.health.wall_ms // 1000 - each.last_at_s)
            claim = Claim(each.role, each.certificate_rejected, each.host)
            seen[each.caller, each.reason, claim].append((ago_s, each.count, name))
    workloads = (HostIdentity.for_host(each.namespace, each.name) for each in found.hosts if each.was_examined)
    examined = {f"{each.namespace}/{each.name}" for each in workloads}
    for (caller, reason, claim), cases in sorted(seen.items(), key=lambda each: min(each[1])):
        ago_s, times = min(cases)[0], sum(count for _, count, _ in cases)
        explained = claim.certificate_rejected and (claim.role == ReplicaIdentity.role or claim.host in examined)
        repeats = max(count for _, count, _ in cases) >= REJECTED_MIN  # one attempt may ask each replica once
        lasts = ago_s <= REJECTED_WITHIN_S and repeats and claim.role != OperatorIdentity.role
        replicas = ", ".join(name for _, _, name in cases)
        text = f"{replicas} refused {caller} {format_times(times)}, last {format_age(ago_s)}: {reason}"
        yield escape_unprintable(text), claim != ANONYMOUS and lasts and not explained
