"""The scenarios. A step fails on a lost or repeated write, an unserved actor and, by default, a lapsed lease."""

import asyncio
import os
import signal
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial

from attrs import frozen

from callboard.util.addresses import parse_host_port
from harness.deployments.network.cluster import CALLER, GRPC_PORT, HOSTS, RAFT_PORT, REPLICAS, Cluster
from harness.deployments.network.history import GAP_MAX_S, CheckError
from harness.deployments.network.network import RESOLVERS, ZONE, run

OBSERVE_S = GAP_MAX_S + 3
"""Long enough that an outage which does not end fails the step."""
NAT_IDLE_S = 30


async def run_tutorial(cluster: Cluster) -> None:
    """The tutorial's application runs on three machines, with PostgreSQL."""
    await cluster.start_database()
    await cluster.launch()
    listed = await cluster.run_cli("members", is_operator=True)
    (cluster.directory / "members.txt").write_text(listed)
    if missing := [name for name in HOSTS if f"{cluster.network.ips[name]}:" not in listed]:
        raise CheckError(f"`callboard members` lacks the address of {missing}:\n{listed}")
    await cluster.run_cli("doctor", is_operator=True)
    call = cluster.network.create_process(
        "call", CALLER, [sys.executable, "-m", "call"], cluster.build_environment("client")
    )
    async with cluster.step("call.py counts", 0):
        call.start()
        await cluster.wait(lambda: "alice has 3" in call.log_path.read_text(), "call.py counts")
    async with cluster.step("a host is killed", OBSERVE_S, keeps_leases=False):
        cluster.processes["h0"].kill()


async def reject_unsafe_hosts(cluster: Cluster) -> None:
    """A host is rejected if others could not call it, or anybody could."""
    await cluster.launch()
    beside = {"CALLBOARD_ADDRESS": f"127.0.0.1:{GRPC_PORT}"}
    plaintext = {name: "" for name in cluster.build_environment("host") if "TLS" in name}
    async with cluster.step("four hosts exit with an error", 0):
        for machine, variables, error in (
            ("h0", {"CALLBOARD_LISTEN": "127.0.0.1:0"}, "other machines cannot dial 127.0.0.1:0"),
            ("r0", beside, "this cluster spans machines"),
            ("h0", plaintext, "TLS is not configured"),
            ("h0", {"CALLBOARD_TLS_KEY_FILE": ""}, "set CALLBOARD_TLS_KEY_FILE too"),
        ):
            environment = cluster.build_environment("host") | variables
            host = cluster.network.create_process("unsafe", machine, [sys.executable, "-m", "app"], environment)
            host.start()
            if await host.wait_exit(deadline_s=60) != 1 or error not in host.log_path.read_text().splitlines()[-1]:
                raise CheckError(f"a host did not exit with {error!r}:\n{host.log_tail()}")


async def roll_replicas(cluster: Cluster) -> None:
    """Replicas restart with new addresses behind a 30 s DNS cache."""
    await cluster.launch()
    for number in (1, 2):
        async with cluster.step(f"rollout {number}, {await cluster.find_leader()} led", 7):
            for name in reversed(REPLICAS):  # the order of a StatefulSet
                await cluster.processes[name].stop()
                await asyncio.sleep(2)  # the new pod's sandbox; meanwhile, the peers cache the old address
                cluster.network.plug(name)
                cluster.start(name)
                await cluster.wait_ready(name)


async def restart_without_dns(cluster: Cluster, dead: int) -> None:
    """The leader restarts while name servers hang."""
    await cluster.launch()
    leader, servers = await cluster.find_leader(), [cluster.network.name_servers[each] for each in RESOLVERS[:dead]]
    for each in servers:
        await each.suspend()
    async with cluster.step("the leader restarts", OBSERVE_S):
        await cluster.processes[leader].stop()
        cluster.start(leader)
        if dead < len(RESOLVERS):
            await cluster.wait_ready(leader)
    async with cluster.step("DNS recovers", 0):
        for each in servers:
            each.resume()
        await cluster.wait_ready(leader)


async def start_without_names(cluster: Cluster) -> None:
    """No replica's name resolves until all programs have started."""
    for name in REPLICAS:
        cluster.network.publish(name, [])
    logs = [cluster.start(name).log_path for name in (*REPLICAS, *HOSTS, CALLER)][1:]  # r0 dials nobody
    await cluster.wait(lambda: all("cannot resolve" in each.read_text() for each in logs), "all report the cause")
    published_s = time.time()
    for name in REPLICAS:
        cluster.network.publish(name, [cluster.network.ips[name]])
    await cluster.wait_serving()
    cluster.say(f"the names appear: {cluster.read_history().check(published_s, time.time())}")


async def restart_under_busy_threads(cluster: Cluster) -> None:
    """Replicas restart while the hosts' thread pools are exhausted."""
    cluster.patches = dict.fromkeys(HOSTS, "occupy_threads")
    await cluster.start_database()
    await cluster.launch()
    async with cluster.step("each replica is killed", 7):
        for name in REPLICAS:
            cluster.processes[name].kill()
            cluster.start(name)
            await cluster.wait_ready(name)


async def forget_flows(cluster: Cluster) -> None:
    """A firewall forgets established connections. New ones work."""
    await cluster.launch()
    _, calls_port = parse_host_port(min((await cluster.list_members()).values()))
    for machine, port in ((CALLER, calls_port), ("h1", GRPC_PORT), (await cluster.find_leader(), RAFT_PORT)):
        ports = ",".join(cluster.network.list_flows(machine, port))
        matches = (f"tcp {side} {{ {ports} }}" for side in ("sport", "dport"))
        # Noticing silent Raft links and electing a leader takes most of a lease.
        step = cluster.step(f"{machine}, port {port}", 0, keeps_leases=port != RAFT_PORT)
        async with step, cluster.dropping(machine, *matches):
            await asyncio.sleep(OBSERVE_S)


async def idle_behind_nat(cluster: Cluster) -> None:
    """A router is idle for longer than its NAT remembers a connection."""
    cluster.network.drop(CALLER, "meta l4proto tcp ct state != established")
    for name, value in (("timeout_established", NAT_IDLE_S), ("loose", 0)):
        setting = f"/proc/sys/net/netfilter/nf_conntrack_tcp_{name}"
        run(*cluster.network.enter(CALLER), "tee", setting, text=str(value))
    await cluster.launch()
    await asyncio.sleep(3)  # until the router has called the last host that joined
    os.kill(cluster.processes[CALLER].pid, signal.SIGUSR1)
    await asyncio.sleep(1.5 * NAT_IDLE_S)
    since_s = time.time()
    async with cluster.step("calls resume", 8):
        os.kill(cluster.processes[CALLER].pid, signal.SIGUSR1)
    if errors := cluster.read_history().list_errors(since_s):
        raise CheckError(f"{len(errors)} calls failed after the pause: {errors[0]}")


async def lose_power(cluster: Cluster) -> None:
    """A host, then the leader, vanishes and returns with a new address."""
    await cluster.launch()
    for name in ("h0", await cluster.find_leader()):
        async with cluster.step(f"{name} is replaced", OBSERVE_S, keeps_leases=name in REPLICAS):
            cluster.network.plug(name)  # first, so that the process cannot close its connections
            cluster.processes[name].kill()
            cluster.start(name)
        await cluster.wait_serving()


async def lose_packets(cluster: Cluster) -> None:
    """The leader, then a host, loses 20% of its packets, then all large ones."""
    await cluster.launch()
    for title, match in (("20%", "numgen random mod 100 < 20"), ("large packets", "meta length > 1000")):
        for name in (await cluster.find_leader(), "h0"):
            async with cluster.step(f"{name} loses {title}", 0, keeps_leases=False), cluster.dropping(name, match):
                with socket.socket(type=socket.SOCK_DGRAM) as probe:  # a quiet cluster may send no large packet
                    probe.sendto(bytes(1200), (cluster.network.ips[name], GRPC_PORT))
                await asyncio.sleep(OBSERVE_S)
            await cluster.wait_serving()


async def use_one_address(cluster: Cluster, kind: str) -> None:
    """Clients have one address, and each replica falls silent in turn."""
    network = cluster.network
    replicas = [network.ips[each] for each in REPLICAS]
    network.publish("all", {"balancer": [network.own_ip], "records": replicas, "replica": replicas[:1]}[kind])
    cluster.variables["CALLBOARD_ADDRESS"] = f"all.{ZONE}:{GRPC_PORT}"
    if kind == "balancer":  # like kube-proxy, but without health checks
        targets = ", ".join(f"{number} : {ip}" for number, ip in enumerate(replicas))
        rule = f"ip daddr {network.own_ip} tcp dport {GRPC_PORT} dnat to numgen random mod 3 map {{ {targets} }}"
        table = f"table ip service {{\nchain out {{\ntype nat hook output priority -100\n{rule}\n}}\n}}"
        for machine in (None, *HOSTS, CALLER):
            network.set_rules(machine, table)
    await cluster.launch()
    await cluster.run_cli("doctor", is_operator=True)
    for name in REPLICAS:
        async with cluster.step(f"{name} is silent", 0), cluster.dropping(name, "meta l4proto tcp"):
            await asyncio.sleep(OBSERVE_S)
        await cluster.wait_ready(name)


@frozen
class Scenario:
    """A scenario and its network.

    Attributes:
        cache_s: How long the name servers cache an answer.
        bug: A seeded bug in `harness.deployments.network.launcher`, with which the scenario must fail.
        failure: Matches the message of that failure.
    """

    run: Callable[[Cluster], Awaitable[None]]
    is_ipv6: bool = False
    cache_s: int = 0
    bug: str = ""
    failure: str = ""

    @property
    def about(self) -> str:
        """A one-line description."""
        return (
            f"Must fail with the seeded bug {self.bug}."
            if self.bug
            else getattr(self.run, "func", self.run).__doc__ or ""
        )


SCENARIOS = {
    "rolling": Scenario(roll_replicas, cache_s=30),
    "rolling-ipv6": Scenario(roll_replicas, is_ipv6=True, cache_s=30),
    "tutorial": Scenario(run_tutorial),
    "unsafe-hosts": Scenario(reject_unsafe_hosts),
    "first-dns-dead": Scenario(partial(restart_without_dns, dead=1)),
    "dns-dead": Scenario(partial(restart_without_dns, dead=2)),
    "late-names": Scenario(start_without_names),
    "busy-threads": Scenario(restart_under_busy_threads),
    "forgotten-flows": Scenario(forget_flows),
    "idle-nat": Scenario(idle_behind_nat),
    "power-loss": Scenario(lose_power),
    "power-loss-ipv6": Scenario(lose_power, is_ipv6=True),
    "packet-loss": Scenario(lose_packets),
    "one-balancer": Scenario(partial(use_one_address, kind="balancer")),
    "one-name": Scenario(partial(use_one_address, kind="records")),
    "one-replica": Scenario(partial(use_one_address, kind="replica")),
    "rolling-bug": Scenario(roll_replicas, cache_s=30, bug="ignore_peers", failure="lease|unserved"),
    "idle-nat-bug": Scenario(idle_behind_nat, bug="send_no_keepalives", failure="failed after the pause"),
    "repeat-bug": Scenario(start_without_names, bug="send_calls_twice", failure="ran twice"),
}
