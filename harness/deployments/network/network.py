"""Machines on one bridge, with name servers and packet filters. It needs the namespaces that `__main__` creates."""

import json
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

from harness.cluster.processes import Process, wait_until
from harness.cluster.programs import find_program, suggest_package

PACKAGES = {
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "ip": "iproute2",
    "ss": "iproute2",
    "nft": "nftables",
    "dnsmasq": "dnsmasq-base",
}
"""The programs that the suite needs, with their Debian packages."""
RESOLVERS = ("ns1", "ns2")
ZONE = "test"


def find_tool(name: str) -> str:
    """Return the path of one of `PACKAGES`, or raise MissingProgramError."""
    return find_program(name, suggest_package(PACKAGES[name]))


def run(*command: str, text: str = "") -> str:
    """Run a command with `text` as its input, and return its output."""
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout


class Network:
    """A network in one of the address ranges that are reserved for documentation. Nothing routes out of it.

    Attributes:
        ips: The current address of each machine.
        own_ip: The address of this process, on the bridge.
    """

    def __init__(self, directory: Path, *, is_ipv6: bool, cache_s: int) -> None:
        self._directory = directory
        self._prefix, self._mask = ("2001:db8::", "/64 nodad") if is_ipv6 else ("192.0.2.", "/24")
        self._cache_s = cache_s
        self._numbers = count(2)
        self._machines: dict[str, subprocess.Popen[bytes]] = {}
        self._records: dict[str, Sequence[str]] = {}
        self.ips: dict[str, str] = {}
        self.own_ip = f"{self._prefix}1"
        self.name_servers: dict[str, Process] = {}

    async def start(self) -> None:
        """Create the bridge, an authoritative name server, and two caching ones that all machines use."""
        bridge = "link add lan address 02:00:00:00:00:01 type bridge\nlink set lan up\nlink set lo up\n"
        run(find_tool("ip"), "-batch", "-", text=f"{bridge}addr add {self.own_ip}{self._mask} dev lan")
        for name in ("authority", *RESOLVERS):
            self.plug(name)
        servers = "".join(f"nameserver {self.ips[name]}\n" for name in RESOLVERS)
        for name, text in (("resolv.conf", servers), ("nsswitch.conf", "hosts: dns\n")):
            (self._directory / name).write_text(text)
            run("mount", "--bind", str(self._directory / name), f"/etc/{name}")
        common = [find_tool("dnsmasq"), "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"]
        zone = [f"--addn-hosts={self._directory / 'zone'}", f"--local=/{ZONE}/", f"--local-ttl={self._cache_s}"]
        for name in ("authority", *RESOLVERS):
            flags = zone if name == "authority" else [f"--server={self.ips['authority']}", "--no-round-robin"]
            self.name_servers[name] = process = self.create_process(name, name, [*common, *flags])
            process.start()
        logs = [each.log_path for each in self.name_servers.values()]
        await wait_until(lambda: all("started" in each.read_text() for each in logs), deadline_s=60, what="DNS")

    def plug(self, name: str) -> None:
        """Create a machine with a new address and publish its name. A former machine of that name loses its link."""
        ip = find_tool("ip")
        if name in self._machines:
            run(ip, "link", "del", name)
            with self._machines.pop(name) as former:
                former.kill()
        hold = [find_tool("unshare"), "--net", "--uts", "sh", "-c", f"hostname {name}; echo; exec sleep infinity"]
        machine = self._machines[name] = subprocess.Popen(hold, stdout=subprocess.PIPE)
        assert machine.stdout is not None
        machine.stdout.readline()
        self.ips[name] = f"{self._prefix}{next(self._numbers)}"
        link = f"link add {name} type veth peer name eth0 netns {machine.pid}\nlink set {name} master lan up"
        run(ip, "-batch", "-", text=link)
        setup = f"link set lo up\nlink set eth0 up\naddr add {self.ips[name]}{self._mask} dev eth0"
        run(*self.enter(name), ip, "-batch", "-", text=setup)
        self.publish(name, [self.ips[name]])

    def publish(self, name: str, ips: Sequence[str]) -> None:
        """Set the records of NAME.test. The caching servers keep their old answers."""
        self._records[name] = ips
        lines = (f"{ip} {each}.{ZONE}\n" for each, addresses in self._records.items() for ip in addresses)
        (self._directory / "zone.new").write_text("".join(lines))
        (self._directory / "zone.new").replace(self._directory / "zone")
        if "authority" in self.name_servers:
            os.kill(self.name_servers["authority"].pid, signal.SIGHUP)

    def enter(self, machine: str) -> list[str]:
        """Return the prefix that runs a command on a machine."""
        target = str(self._machines[machine].pid)
        return [find_tool("nsenter"), "--target", target, "--net", "--uts", f"--wd={self._directory}"]

    def create_process(
        self, name: str, machine: str, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> Process:
        """Return a process for a machine, not yet started."""
        return Process(name, [*self.enter(machine), *command], self._directory / f"{name}.log", environment)

    def set_rules(self, machine: str | None, rules: str) -> None:
        """Add nftables rules to a machine or, with None, to the one that runs the scenario."""
        run(*(self.enter(machine) if machine else ()), find_tool("nft"), "-f", "-", text=rules)

    def drop(self, machine: str, *matches: str) -> None:
        """Silently drop the packets that reach a machine and match one of these nftables expressions."""
        rules = "".join(f"iifname eth0 {each} counter drop\n" for each in matches)
        self.set_rules(machine, f"table inet faults {{\nchain in {{\ntype filter hook input priority 0\n{rules}}}\n}}")

    def heal(self, machine: str) -> int:
        """End `drop`, and return the number of packets that it has dropped."""
        listed = json.loads(run(*self.enter(machine), find_tool("nft"), "--json", "list table inet faults"))
        self.set_rules(machine, "delete table inet faults")
        parts = (part for each in listed["nftables"] if "rule" in each for part in each["rule"]["expr"])
        return sum(part["counter"]["packets"] for part in parts if "counter" in part)

    def list_flows(self, machine: str, port: int) -> set[str]:
        """Return the other port of each established connection to or from `port`."""
        lines = run(*self.enter(machine), find_tool("ss"), "-Htn", "state", "established").splitlines()
        pairs = ({end.rpartition(":")[2] for end in line.split()[2:4]} for line in lines)
        return {other for pair in pairs if str(port) in pair for other in pair - {str(port)}}
