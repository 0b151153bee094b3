"""Checks that no finding of `callboard doctor` depends on the wording of a message."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from attrs import astuple, evolve

from callboard.cli.doctor import replica_rules
from callboard.cli.doctor.reports import DiagnosticReport, Finding

MESSAGES = {
    "StatusReply": ("engine_details", "engine_needs", "restore_awaited"),
    "Health": ("failing_work", "unfit", "degraded"),
    "Peer": ("last_error",),
    "Rejection": ("caller", "reason"),
    "Certificate": ("use", "problems"),
    "Departure": ("reason",),
    "SlotGiver": ("cause",),
    "HandoffReply": ("problems",),
    "HostHealth": ("no_contact", "certificate_problems", "store_error", "unreached"),
    "FailedCalls": ("last",),
}
"""The fields that hold text for people, by protobuf message."""
MARK = "\N{MIDDLE DOT}"


def diagnose(found: DiagnosticReport) -> list[Finding]:
    """Return the findings, and assert that they stay the same when every message is reworded.

    A mark between all characters leaves no word to match, and can be removed where a finding quotes the message.
    """
    other = deepcopy(found)
    other = evolve(
        other,
        unconfirmed=MARK.join(other.unconfirmed),
        hosts=[evolve(each, text=MARK.join(each.text)) for each in other.hosts],
    )
    messages = [other.handoff, *(each.reply for each in other.reports)]
    for message in (*messages, *(part for each in other.hosts for part in (each.health, each.departed))):
        _reword(message)
    findings = replica_rules.diagnose(found)
    reworded = [Finding(*(text.replace(MARK, "") for text in astuple(each))) for each in replica_rules.diagnose(other)]
    assert reworded == findings, f"rewording changed {findings} to {reworded}"
    assert replica_rules.is_serving(other) == replica_rules.is_serving(found), "rewording changed the verdict"
    return findings


def _reword(message: Any) -> None:
    if not hasattr(message, "ListFields"):
        return
    for name in MESSAGES.get(message.DESCRIPTOR.name, ()):
        value = getattr(message, name)
        if isinstance(value, str):
            setattr(message, name, MARK.join(value))
        elif hasattr(value, "items"):
            value.update({key: MARK.join(text) for key, text in value.items()})
        else:
            value[:] = map(MARK.join, value)
    for field, value in message.ListFields():
        if field.message_type is not None:
            for part in [value] if hasattr(value, "ListFields") else value:
                _reword(part)
