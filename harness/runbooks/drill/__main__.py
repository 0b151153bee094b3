"""The `make drill` command."""

from __future__ import annotations

import asyncio
import os
import random
import re
import sys
import tempfile
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path

import click
from attrs import frozen

from harness.cluster.processes import REPOSITORY
from harness.faults.nemesis.disk import mount_small_disk
from harness.runbooks.drill.cluster import HOST_NAMES, NEWCOMER, REPLICA_NAMES, DrillCluster, prepare_cluster
from harness.runbooks.drill.faults import FAULTS, Fault

LOG_LINES = 6
Chosen = Sequence[tuple[Fault, str]]
"""Faults with their victims."""


@frozen
class Round:
    """The output that an operator sees, and any misdiagnoses by doctor, alerts or logs."""

    seen: str
    mistakes: list[str]


def _choose(names: Sequence[str], rng: random.Random) -> Chosen:
    """Assign a different victim to each fault."""
    chosen: list[tuple[Fault, str]] = []
    for fault in (each for each in FAULTS.values() if each.name in names):
        chosen.append((fault, rng.choice([each for each in fault.victims if all(each != v for _, v in chosen)])))
    return chosen


async def run_drill(directory: Path, chosen: Chosen, wait_s: float) -> Round:
    """Start a cluster, inject faults, wait, and collect diagnostics. Raises TimeoutError or ProcessError."""
    victims = {fault.name: victim for fault, victim in chosen}
    async with prepare_cluster(directory, {victims.get("host-crashes", "")}) as cluster:
        if "disk-full" in victims:
            cluster.cleanup.enter_context(mount_small_disk(directory / victims["disk-full"] / "data"))
        cluster.group.start()
        await cluster.wait_ready(*REPLICA_NAMES)
        for name in HOST_NAMES:
            cluster.processes[name].start()
        await cluster.wait_serving(*HOST_NAMES)
        logged = {name: len(_log(cluster, name)) for name in cluster.processes}
        async with cluster.make_scraper().run_in_background() as prometheus:
            await asyncio.sleep(prometheus.interval_s)
            for fault, victim in chosen:
                await fault.inject(cluster, victim)
            await asyncio.sleep(wait_s)
            before = {name: len(_log(cluster, name)) for name in cluster.processes}
            doctor, members = await asyncio.gather(cluster.run_cli("doctor"), cluster.run_cli("members"))
        alerts = await prometheus.alerts()
        mistakes = find_mistakes(doctor, chosen, cluster.addresses)
        if not any(fault.finding for fault, _ in chosen):
            mistakes += [f"false alert: {each}" for each in (*alerts, *await prometheus.list_fired())]
            mistakes += [f"noise in a log: {line}" for name, at in before.items() for line in _log(cluster, name)[at:]]
        parts = {
            "The cluster": "\n".join(f"{name} at {at}" for name, at in cluster.addresses.items() if name != NEWCOMER)
            + "\nOther ports in the logs belong to the proxies between them.",
            "Alerts (a pending one fires if its condition lasts)": "\n".join(map(str, alerts)) or "none",
            "$ callboard doctor": doctor,
            "$ callboard members": members,
        }
        for name in cluster.processes:
            if lines := _select_newest_lines(_log(cluster, name)[logged[name] :]):
                parts[f"New log lines from {name}"] = "\n".join(lines)
        return Round("\n\n".join(f"== {title}\n{text}" for title, text in parts.items()), mistakes)


def _log(cluster: DrillCluster, name: str) -> list[str]:
    path = cluster.processes[name].log_path
    return path.read_text(errors="replace").splitlines() if path.exists() else []


def _select_newest_lines(lines: Sequence[str]) -> list[str]:
    """Return the latest lines, omitting traceback frames and repeats that differ only in numbers."""
    kinds = {re.sub(r"\d{3,}|[\d.:T-]{8,}|/\d+", "", line): at for at, line in enumerate(lines) if line[:1].strip()}
    return [textwrap.shorten(lines[at], 400) for at in sorted(kinds.values())[-LOG_LINES:]]


def find_mistakes(doctor: str, chosen: Chosen, addresses: Mapping[str, str]) -> list[str]:
    """Compare doctor's findings with the faults: each fault needs a finding, and each finding a fault."""
    findings = [" ".join(each.split()) for each in re.findall(r"^\d+\. (.*?)^ +->", doctor, re.MULTILINE | re.DOTALL)]
    expected = {
        fault.name: fault.finding.replace("VICTIM", victim).replace("ADDRESS", addresses.get(victim, ""))
        for fault, victim in chosen
        if fault.finding
    }
    unnamed = [name for name, pattern in expected.items() if not any(re.search(pattern, each) for each in findings)]
    others = [each for each in findings if not any(re.search(pattern, each) for pattern in expected.values())]
    return [f"doctor does not name {name}" for name in unnamed] + [f"doctor also blames: {each}" for each in others]


def _validate_faults(faults: Sequence[str], possible: Sequence[str]) -> None:
    if len(faults) > 2:
        raise click.UsageError(f"{len(faults)} faults; the limit is 2")
    if "rolling-restart" in faults and len(faults) > 1:
        raise click.UsageError("rolling-restart needs a healthy cluster and cannot be combined with another fault")
    if "disk-full" in faults and "disk-full" not in possible:
        raise click.UsageError("disk-full needs root, because it mounts a small file system")


@click.command(epilog=f"Faults: {', '.join(FAULTS)}.")
@click.argument("faults", nargs=-1, type=click.Choice(list(FAULTS)), metavar="[FAULT]...")
@click.option("--two", is_flag=True, help="Inject two random faults together.")
@click.option("--all", "each", is_flag=True, help="Run every fault; show details only for misdiagnoses.")
@click.option("--wait", "wait_s", default=15.0, show_default=True, help="Seconds to wait before diagnosing.")
@click.option("--seed", type=int, help="Random seed for choosing faults and victims.")
def main(faults: tuple[str, ...], *, two: bool, each: bool, wait_s: float, seed: int | None) -> None:
    """Inject FAULTs into a real cluster under load, and show the alerts, doctor's report and the logs.

    By default the fault is random, the solution goes to a file, and the exit code is 0. With named faults or --all, the
    solution is printed, and the exit code is 1 unless doctor reports exactly the injected faults.
    """
    rng = random.Random(seed)
    possible = [name for name in FAULTS if name != "disk-full" or os.getuid() == 0]
    _validate_faults(faults, possible)
    if len(possible) < len(FAULTS) and (each or not faults):
        click.echo("Skipping disk-full, which needs root.")
    generated = rng.sample([name for name in possible if FAULTS[name].finding], 2 if two else 1)
    wrong = 0
    for names in [[name] for name in possible] if each else [faults or generated]:
        chosen = _choose(names, rng)
        with tempfile.TemporaryDirectory(prefix="drill-") as directory:
            found = asyncio.run(run_drill(Path(directory), chosen, wait_s))
        solution = "; ".join(f"{fault.name}: {victim} {fault.story}" for fault, victim in chosen)
        verdict = "\n".join(f"WRONG: {line}" for line in found.mistakes) or "diagnosed correctly"
        if found.mistakes or not each:
            click.echo(f"{found.seen}\n")
        if each or faults:
            click.echo(f"{solution} -- {verdict}")
            wrong += bool(found.mistakes)
        else:
            reply = REPOSITORY / ".build" / "drill-answer.txt"
            reply.parent.mkdir(parents=True, exist_ok=True)
            reply.write_text(f"{solution} -- {verdict}\n")
            click.echo(f"What happened? The answer is in {reply}.")
    sys.exit(1 if wrong else 0)


if __name__ == "__main__":
    main()
