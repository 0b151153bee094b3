"""Run applications on real Dapr sidecars while replicas and sidecars fail.

DAPRD is a space-separated list of daprd binaries. Each version routes actor calls with its own three replicas, and then
all versions run together, as during an upgrade. The command fails if an actor is active in two applications, or if
calls do not recover after a step.

With a Scheduler, the last binary also runs an application on Dapr's Python SDK, whose reminders and workflows must
recover too. This needs Dapr 1.18 or newer, and redis-server.

With Sentry, the runs are repeated with mutual TLS. Before 1.19, Sentry serves health checks on every interface;
everything else stays on 127.0.0.1.
"""

import asyncio
import shutil
import subprocess
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import aiohttp
import click
from rich.console import Console
from rich.table import Table

from harness.cluster.processes import ProcessError
from harness.dapr.daprd import calls, sdk
from harness.dapr.daprd.deployment import DEADLINE_S, SIDECARS, Deployment, start_deployment
from harness.tools.documents import make_terminal_table

FLAGS_FOR_1_16 = ("--disseminate-timeout", "6s", "--member-grace-period", "60s")
"""Replicas need these flags while sidecars of 1.16 run (spec/guide/dapr.md)."""
BINARY = click.Path(exists=True, dir_okay=False, executable=True, resolve_path=True, path_type=Path)
BINARY.envvar_list_splitter = " "  # type: ignore[misc]


def run_trial[Result](
    trial: Callable[[Deployment], Awaitable[Result]],
    sentry: Path | None = None,
    *,
    flags: Sequence[str] = (),
    bug: str = "",
) -> Result:
    """Run a trial on a new deployment. If it fails, keep the logs and raise ClickException."""
    directory = Path(tempfile.mkdtemp(prefix="callboard-daprd-"))

    async def run() -> Result:
        async with AsyncExitStack() as stack:
            return await trial(await start_deployment(stack, directory, sentry, flags=flags, bug=bug))

    try:
        result = asyncio.run(run())
    except (TimeoutError, ProcessError, aiohttp.ClientError) as error:
        raise click.ClickException(f"{error}\nThe logs are in {directory}") from None
    shutil.rmtree(directory)
    return result


def read_version(binary: Path) -> str:
    """Return the version of a daprd binary. Raises BadParameter if it prints none."""
    reply = subprocess.run([binary, "--version"], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    if reply.returncode or len(reply.stdout.split()) != 1:
        raise click.BadParameter(f"{binary} --version printed no daprd version", param_hint="DAPRD")
    return reply.stdout.strip()


def check_calls(daprd: Sequence[Path], sentries: dict[str, Path | None]) -> Table:
    """Route calls through each binary and through all together, and return the results."""
    versions = {binary: read_version(binary) for binary in daprd}
    rows = []
    for binaries in [*([binary] for binary in daprd), *([daprd] if len(daprd) > 1 else [])]:
        names = " ".join(versions[binary] for binary in binaries)
        flags = FLAGS_FOR_1_16 if any(versions[binary].startswith("1.16.") for binary in binaries) else ()
        for tls, sentry in sentries.items():
            click.echo(f"daprd {names}, {tls} TLS", err=True)
            steps = run_trial(partial(calls.run_faults, binaries), sentry, flags=flags)
            control = steps.pop(calls.CONTROL)
            seen = steps.values()
            sums = [sum(each.calls for each in seen), sum(each.failures.total() for each in seen)]
            longest = f"{max(each.longest_call_s for each in seen):.1f}"
            duplicates = sum(len(each.active_twice) for each in seen)
            rows.append([names, tls, *sums, longest, duplicates, len(control.active_twice)])
    headings = ("daprd", "TLS", "calls", "failed", "longest\ncall (s)", "duplicate\nactors", "duplicates\nin control")
    return make_terminal_table("Dapr sidecars with three callboard replicas", headings, rows, words=2)


def check_sdk(daprd: Path, scheduler: Path, sentries: dict[str, Path | None]) -> Table:
    """Run the application on Dapr's SDK, and return the results."""
    version = read_version(daprd)
    click.echo("Dapr's SDK: the only workflow worker reconnects during a round", err=True)
    run_trial(partial(sdk.run_reconnect, daprd, scheduler, completes=True))
    click.echo("  control: with a seeded bug, its workflow must stay pending", err=True)
    run_trial(partial(sdk.run_reconnect, daprd, scheduler, completes=False), bug="returned_types_get_no_unlock")
    rows = []
    for tls, sentry in sentries.items():
        click.echo(f"Dapr's SDK on daprd {version}, {tls} TLS", err=True)
        load = run_trial(partial(sdk.run_faults, daprd, scheduler), sentry)
        rows.append([version, tls, load.calls, sum(load.reminders.values()), load.completed, load.failures])
    headings = ("daprd", "TLS", "calls", "reminders", "workflows,\nall completed", "failed calls\nand starts")
    return make_terminal_table("An application on Dapr's Python SDK", headings, rows, words=2)


@click.command(help=__doc__)
@click.argument("daprd", nargs=-1, envvar="DAPRD", type=BINARY)
@click.option("--sentry", envvar="DAPR_SENTRY", show_envvar=True, type=BINARY, help="Path to Dapr's Sentry.")
@click.option("--scheduler", envvar="DAPR_SCHEDULER", show_envvar=True, type=BINARY, help="Path to Dapr's Scheduler.")
def main(daprd: tuple[Path, ...], sentry: Path | None, scheduler: Path | None) -> None:
    """Run every configuration and print the results."""
    if not 0 < len(daprd) <= SIDECARS:
        raise click.UsageError(f"expected 1 to {SIDECARS} daprd binaries, got {len(daprd)}: set DAPRD=path/to/daprd")
    sentries: dict[str, Path | None] = {"no": None}
    if sentry is not None:
        sentries["mutual"] = sentry
    Console().print(check_calls(daprd, sentries))
    if scheduler is None:
        click.echo("Reminders and workflows: not run: DAPR_SCHEDULER is not set")
    else:
        Console().print(check_sdk(daprd[-1], scheduler, sentries))


if __name__ == "__main__":
    main()
