"""Run network scenarios on several machines, with TLS, name servers and packet drops.

Each machine is a network namespace. A scenario runs in unprivileged namespaces that have no route out, and that end
with it. NAMES selects scenarios; `list` prints them. Logs are kept in .build/network.
"""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import click

from harness.cluster.processes import REPOSITORY
from harness.cluster.programs import MissingProgramError
from harness.deployments.network.cluster import CALLER, HOSTS, REPLICAS, Cluster
from harness.deployments.network.history import CheckError
from harness.deployments.network.network import PACKAGES, Network, find_tool, run
from harness.deployments.network.scenarios import SCENARIOS

LOGS = REPOSITORY / ".build" / "network"
SCENARIO_MAX_S = 900
ISOLATE = ("--map-root-user", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")


async def run_scenario(name: str) -> None:
    """Run a scenario in the current namespaces. Raises CheckError if it fails, or misses its seeded bug."""
    scenario, directory = SCENARIOS[name], LOGS / name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    cluster = Cluster(directory, Network(directory, is_ipv6=scenario.is_ipv6, cache_s=scenario.cache_s), name)
    await cluster.prepare()
    if not scenario.bug:
        await scenario.run(cluster)
        return
    cluster.patches = dict.fromkeys((*REPLICAS, *HOSTS, CALLER), scenario.bug)
    try:
        await scenario.run(cluster)
    except CheckError as error:
        if not re.search(scenario.failure, error.message):
            raise
        cluster.say(f"caught: {error.message}")
    else:
        raise CheckError(f"the seeded bug {scenario.bug} was not caught")


def run_isolated(name: str) -> bool:
    """Run a scenario in new namespaces, and return whether it passed."""
    command = [find_tool("unshare"), *ISOLATE, sys.executable, "-m", "harness.deployments.network", "--inside", name]
    try:
        has_passed = subprocess.run(command, cwd=REPOSITORY, timeout=SCENARIO_MAX_S, check=False).returncode == 0
    except subprocess.TimeoutExpired:
        has_passed = False
    click.echo(f"{name}: {'passed' if has_passed else f'FAILED; see {os.path.relpath(LOGS / name)}'}")
    return has_passed


def check_requirements() -> None:
    """Raise MissingProgramError unless this user can create the namespaces."""
    for name in PACKAGES:
        find_tool(name)
    command = [find_tool("unshare"), *ISOLATE, find_tool("ip"), "link", "add", "lan", "type", "bridge"]
    tried = subprocess.run(command, capture_output=True, text=True, check=False)
    if tried.returncode:
        raise MissingProgramError(
            f"unprivileged namespaces are unavailable: {tried.stderr.strip()}. On Ubuntu, run "
            "`sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0`; in a container, use --privileged"
        )


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(["list", *SCENARIOS]), metavar="[NAMES]...")
@click.option("--jobs", type=click.IntRange(1), default=2, show_default=True, help="Concurrent scenarios.")
@click.option("--inside", is_flag=True, hidden=True)
def main(names: Sequence[str], jobs: int, *, inside: bool) -> None:
    """Run or list the scenarios."""
    if "list" in names:
        for name, scenario in SCENARIOS.items():
            click.echo(f"{name:16}{scenario.about}")
    elif inside:
        assert os.getpid() == 1, "the scenario's processes must end with it"
        assert not run(find_tool("ip"), "route", "show", "table", "all"), "there must be no route out"
        asyncio.run(run_scenario(names[0]))
    else:
        check_requirements()
        with ThreadPoolExecutor(jobs) as pool:
            passed = list(pool.map(run_isolated, names or SCENARIOS))
        click.echo(f"{sum(passed)} passed, {len(passed) - sum(passed)} failed")
        sys.exit(not all(passed))


if __name__ == "__main__":
    main()
