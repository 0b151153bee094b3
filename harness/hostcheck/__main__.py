"""The command line of the conformance suite."""

from __future__ import annotations

import asyncio
import re
import sys
import textwrap
from collections import Counter
from collections.abc import Sequence

import click

from harness.hostcheck.cases import CASES
from harness.hostcheck.trial import Case, Report, Trial, Verdict

MESSAGES_SHOWN = 30


def _wrap(label: str, text: str) -> str:
    printable = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
    return textwrap.fill(printable, 80, initial_indent=f"  {label:<14}", subsequent_indent=" " * 16)


def describe(case: Case, report: Report) -> str:
    """Return the verdict and, unless the case passed, the evidence."""
    lines = [f"{report.verdict:<16}{case.name}"]
    if report.verdict is not Verdict.PASSED:
        lines.append(_wrap("reason", report.reason))
    if report.verdict in {Verdict.FAILED, Verdict.ERROR}:
        if report.exchange:
            lines += [_wrap("rule", case.rule), _wrap("TLA+ action", case.action)]
            # Idle renewals and polls would push out the messages that matter.
            keys = [re.sub(r"number: \d+", "", text) for _, _, text in report.exchange]
            kept = [each for i, each in enumerate(report.exchange) if keys[i] not in {*keys[:i]} & {*keys[i + 1 :]}]
            lines.append(_wrap("exchange", "the last messages; of similar ones, only the first and last"))
            lines += [_wrap(f"{at_s:5.2f}s {sender}", text) for at_s, sender, text in kept[-MESSAGES_SHOWN:]]
        lines += [_wrap("output", line[:300]) for line in report.output.splitlines()[-15:] if line.strip()]
    return "\n".join(lines)


async def _run(cases: list[Case], command: Sequence[str], jobs: int, timeout_s: int) -> Counter[str]:
    verdicts, slots = Counter[str](), asyncio.Semaphore(jobs)

    async def run(case: Case) -> None:
        async with slots:
            report = await Trial(case, command, timeout_s).run()
        verdicts[report.verdict] += 1
        click.echo(describe(case, report))

    await run(cases[0])
    if verdicts[Verdict.ERROR]:  # every case would repeat the error
        verdicts["not run"] = len(cases) - 1
    else:
        await asyncio.gather(*map(run, cases[1:]))
    return +verdicts


@click.command(context_settings={"allow_interspersed_args": False}, epilog=f"Cases: {', '.join(CASES)}.")
@click.option("--case", "names", type=click.Choice(list(CASES)), metavar="NAME", multiple=True, help="Run only these.")
@click.option("--jobs", type=click.IntRange(1), default=2, show_default=True, help="Cases to run at a time.")
@click.option("--timeout", type=click.IntRange(5, 200), default=30, show_default=True, help="Seconds until a hang.")
@click.argument("program", nargs=-1, required=True)
def main(names: tuple[str, ...], jobs: int, timeout: int, program: tuple[str, ...]) -> None:
    """Test a host program against spec/protocol.md, which says what the program must do.

    The exit status is 0 if all cases pass, 3 if the others are inconclusive, and otherwise 1.
    """
    cases = [CASES[name] for name in names or CASES]
    click.echo(f"Running {len(cases)} of {len(CASES)} cases, each with a new process")
    verdicts = asyncio.run(_run(cases, program, jobs, timeout))
    click.echo(", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()))
    sys.exit(1 if verdicts[Verdict.FAILED] or verdicts[Verdict.ERROR] else 3 if verdicts[Verdict.INCONCLUSIVE] else 0)


if __name__ == "__main__":
    main()
