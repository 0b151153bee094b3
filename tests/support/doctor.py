"""Runs `callboard doctor`, and checks that no finding depends on the wording of a message."""

import asyncio
import json
import re
from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from attrs import astuple, evolve
from click.testing import CliRunner, Result

from callboard.cli.doctor import replica_rules
from callboard.cli.doctor.reports import DiagnosticReport, Finding
from callboard.cli.doctor.summary import is_serving
from callboard.cli.main import main
from harness.cluster.processes import wait_until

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
"""The human-readable fields of each protobuf message."""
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
    assert is_serving(other) == is_serving(found), f"rewording changed is_serving to {is_serving(other)}"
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


BUSY_MACHINE_FINDINGS = r"^The disk of \S+ \S+ is slow|^Host \S+ (of namespace \S+ )?stalled"


async def run(*arguments: str) -> Result:
    """Run a `callboard` command in a thread."""
    return await asyncio.to_thread(lambda: CliRunner().invoke(main, arguments, catch_exceptions=False))


async def wait_for_findings(
    addresses: Sequence[str], code: int, *expected: str, optional: str = "^$", flags: Sequence[str] = ()
) -> None:
    """Run the doctor until it exits with `code` and its findings match the `expected` patterns, in any order.

    A fault takes time to become visible on every replica. On timeout, the error includes the last output.
    Findings that match `optional` do not count.
    """
    last = ""

    async def matches() -> bool:
        nonlocal last
        result = await run("doctor", "--output=json", f"--address={','.join(addresses)}", *flags)
        last = f"exit code {result.exit_code}: {result.output}"
        found = json.loads(result.stdout)["findings"]
        findings = [f"{each['what']} -> {each['remedy']} {each['command']}" for each in found]
        findings = [each for each in findings if not re.search(f"{BUSY_MACHINE_FINDINGS}|{optional}", each)]
        if result.exit_code != code and (code, result.exit_code, findings) != (0, 1, []):
            return False
        if len(findings) != len(expected):
            return False
        if not all(any(re.search(pattern, finding) for finding in findings) for pattern in expected):
            return False
        print(f"exit code {code}:", *(findings or ["nothing is wrong"]), sep="\n  ")
        return True

    try:
        await wait_until(matches, deadline_s=40, what=f"exit code {code} and {expected}")
    except TimeoutError as error:
        raise AssertionError(f"{error}; the last result was {last}") from None
