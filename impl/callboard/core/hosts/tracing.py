"""Translates effects of hosts and leaders into specification steps, for `callboard.core.state.tracing`."""

from collections.abc import Iterable

from callboard.core.hosts.host_events import (
    CancelTurns,
    Ended,
    EndReason,
    Granted,
    HostEffect,
    SendHello,
    SendRenewal,
    SendTableRequest,
    TurnScope,
)
from callboard.core.hosts.leader_events import LeaderEffect, Propose, RequestQuorumCheck, SendGrants, SendReply
from callboard.core.hosts.messages import HeldSpan, Renewal, SlotRun
from callboard.core.state.commands import ConfirmClear
from callboard.core.state.tracing import Step


def to_leader_step(effect: LeaderEffect) -> Step | None:
    """Return the specification step that corresponds to a leader effect, or None."""
    match effect:
        case SendReply(_, reply):
            reply_fields = {"incarnation": reply.incarnation, "number": reply.number, "version": reply.version}
            return "SendReply", {**reply_fields, "grants": held_fields(reply.grants)}
        case SendGrants(_, grants) if grants.grants:
            return "SendGrants", {"incarnation": grants.incarnation, "grants": held_fields(grants.grants)}
        case RequestQuorumCheck(check_id, renewals):
            return "ProposeRound", {"round": check_id, "items": [list(each) for each in renewals.items()]}
        case Propose(_, ConfirmClear(_, spans)):
            slots = [[each.actor_type, each.first, each.count, each.since] for each in spans]
            return "ProposeConfirm", {"slots": slots}
    return None


def to_host_step(effect: HostEffect, epoch: int) -> Step | None:
    """Return the specification step for a host effect, or None. `epoch` is the highest that the host has seen."""
    match effect:
        case SendHello(_, hello) if hello.incarnation:
            return "SendReport", {"version": hello.have_version}
        case SendTableRequest(_, request):
            return "SendReport", {"version": request.have_version}
        case SendRenewal(_, renewal):
            return "SendRenewal", _renewal_fields(renewal)
        case Granted(spans, again=again) if spans[0].fence:  # else the policy is `eventual`
            name = "Cover" if again else "Accept"
            without = [[each.actor_type, each.first, 1, *each.without] for each in spans if each.without]
            return name, {"grants": held_fields(spans), "without": without, "epoch": epoch}
        case Ended(spans, reason):
            name = "Revoke" if reason is EndReason.DRAINED else "Release"
            return name, {"slots": run_fields(spans), "reason": reason.value}
        case CancelTurns(turns_of=TurnScope.ALL):
            return "Cancel", {}
    return None


def _renewal_fields(renewal: Renewal) -> dict[str, object]:
    return {
        "number": renewal.number,
        "base_number": renewal.base_number,
        "version": renewal.version,
        "taken": held_fields(renewal.taken),
        "dropped": run_fields(renewal.dropped),
        "retained": [[each.actor_type, each.slot, 1, *each.actor_ids] for each in renewal.retained],
        "requests": held_fields(renewal.requests),
    }


def held_fields(spans: Iterable[HeldSpan]) -> list[list[object]]:
    """Encode grants as [actor type, first slot, count, since, fence]."""
    return [[each.actor_type, each.first, each.count, each.since, each.fence] for each in spans]


def run_fields(runs: Iterable[SlotRun]) -> list[list[object]]:
    """Encode slot runs as [actor type, first slot, count]."""
    return [[each.actor_type, each.first, each.count] for each in runs]
