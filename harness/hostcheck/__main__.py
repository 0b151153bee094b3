"""The command line of the conformance suite."""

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


def _abridge(exchange: list[tuple[float, str, str]]) -> list[tuple[float, str, str]]:
    """Return the last messages, and the renewal that each reply among them answers."""
    # Idle renewals and polls would push out the messages that matter, so keep only the first and last of each.
    keys = [re.sub(r"number: \d+", "", text) for _, _, text in exchange]
    shown = set([i for i, key in enumerate(keys) if key not in keys[:i] or key not in keys[i + 1 :]][-MESSAGES_SHOWN:])
    renewals: dict[str, int] = {}
    for i, (_, _, text) in enumerate(exchange):
        if match := re.match(r"(renewal|reply).*? number: (\d+)", text):
            kind, number = match.groups()
            if kind == "renewal":
                renewals[number] = i
            elif i in shown and number in renewals:
                shown.add(renewals[number])
    return [exchange[i] for i in sorted(shown)]


def describe(case: Case, report: Report) -> str:
    """Return the verdict and, unless the case passed, the evidence."""
    lines = [f"{report.verdict:<16}{case.name}"]
    if report.verdict is not Verdict.PASSED:
        lines.append(_wrap("reason", report.reason))
    if report.verdict in {Verdict.FAILED, Verdict.ERROR}:
        if report.exchange:
            lines += [_wrap("rule", case.rule), _wrap("TLA+ action", case.action)]
            lines.append(_wrap("exchange", "the last messages; most repetitions are omitted"))
            lines += [_wrap(f"{at_s:5.2f}s {sender}", text) for at_s, sender, text in _abridge(report.exchange)]
        lines += [_wrap("output", line[:300]) for line in report.output.splitlines()[-15:] if line.strip()]
    return "\n".join(lines)


async def _run(cases: list[Case], command: Sequence[str], jobs: int, timeout_s: int) -> Counter[str]:
    verdicts, slots = Counter[str](), asyncio.Semaphore(jobs)
    names: dict[Verdict, list[str]] = {}

    async def run(case: Case) -> None:
        async with slots:
            report = await Trial(case, command, timeout_s).run()
        verdicts[report.verdict] += 1
        if report.verdict is not Verdict.PASSED:
            names.setdefault(report.verdict, []).append(case.name)
        click.echo(describe(case, report))

    await run(cases[0])
    if verdicts[Verdict.ERROR]:  # every case would repeat the error
        verdicts["not run"] = len(cases) - 1
    else:
        await asyncio.gather(*map(run, cases[1:]))
    click.echo(", ".join(f"{count} {verdict}" for verdict, count in verdicts.items() if count))
    for verdict, listed in names.items():
        click.echo(_wrap(verdict, ", ".join(listed)))
    return verdicts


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
    sys.exit(1 if verdicts[Verdict.FAILED] or verdicts[Verdict.ERROR] else 3 if verdicts[Verdict.INCONCLUSIVE] else 0)


if __name__ == "__main__":
    main()
