"""Real etcd clusters on loopback, for tests and benchmarks. Members exit with their parent process.

Administration uses etcd's JSON gateway, so it does not depend on the client under test.
"""

import json
import socket
import ssl
import time
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from attrs import define, field

from callboard.transport.tls import ClientTlsFiles
from harness.cluster.processes import DEADLINE_S, HOST, PortLease, Process, kill_all
from harness.cluster.programs import find_program, suggest_package


class EtcdMember(Process):
    """An etcd member that serves clients on `port`."""

    def __init__(self, name: str, port: int, command: list[str], directory: Path) -> None:
        super().__init__(name, command, directory / f"{name}.log")
        self.port = port

    @property
    def endpoint(self) -> str:
        """The client address, as host:port."""
        return f"{HOST}:{self.port}"


@define
class EtcdCluster:
    """A context manager that starts `size` members in `directory` and waits until they are healthy."""

    directory: Path
    size: int = 1
    tls: ClientTlsFiles | None = None
    """Enables mutual TLS for clients: members present `certificate` and require one signed by `ca`."""
    arguments: tuple[str, ...] = ()
    program: str = ""
    """The path of etcd. By default, it is the installed one."""
    members: list[EtcdMember] = field(init=False, factory=list)
    _lease: PortLease = field(init=False)

    def __attrs_post_init__(self) -> None:
        etcd = self.program = self.program or find_program("etcd", suggest_package("etcd-server"))
        self.directory.mkdir(parents=True, exist_ok=True)
        self._lease = PortLease(2 * self.size)
        names = [f"etcd-{number}" for number in range(1, self.size + 1)]
        peers = dict(zip(names, (f"http://{HOST}:{port}" for port in self._lease.ports[self.size :]), strict=True))
        common = [
            "--initial-cluster=" + ",".join(f"{name}={url}" for name, url in peers.items()),
            f"--initial-cluster-token={self.directory.name}",
            "--heartbeat-interval=50",
            "--election-timeout=500",
            "--logger=zap",
            "--log-outputs=stderr",
            *self.arguments,
        ]
        if self.tls is not None:
            common += [
                f"--cert-file={self.tls.certificate}",
                f"--key-file={self.tls.key}",
                f"--trusted-ca-file={self.tls.ca}",
                "--client-cert-auth=true",
            ]
        for name, port in zip(names, self._lease.ports, strict=False):
            own = [
                f"--name={name}",
                f"--data-dir={self.directory / name}",
                f"--listen-client-urls={self._scheme}://{HOST}:{port}",
                f"--advertise-client-urls={self._scheme}://{HOST}:{port}",
                f"--listen-peer-urls={peers[name]}",
                f"--initial-advertise-peer-urls={peers[name]}",
            ]
            self.members.append(EtcdMember(name, port, [etcd, *own, *common], self.directory))

    @property
    def _scheme(self) -> str:
        return "http" if self.tls is None else "https"

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client addresses of all members."""
        return tuple(member.endpoint for member in self.members)

    @property
    def flags(self) -> tuple[str, ...]:
        """The flags that point a replica at this cluster."""
        return (f"--etcd-endpoints={','.join(self.endpoints)}",)

    def __enter__(self) -> Self:
        try:
            for member in self.members:
                member.start()
            self.wait_healthy()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        kill_all(self.members)
        self._lease.release()

    def wait_healthy(self) -> None:
        """Wait until every running member serves quorum reads. Raises ProcessError if one exits."""
        deadline = time.monotonic() + DEADLINE_S
        for number, member in enumerate(self.members):
            while member.wanted and member.pid and not self.is_healthy(number):
                assert time.monotonic() < deadline, f"{member.name} is not responding\n{member.log_tail()}"
                time.sleep(0.02)

    @contextmanager
    def run_proxy(self) -> Iterator[str]:
        """Run etcd's gRPC proxy in front of all members, without TLS, and yield its address."""
        lease = PortLease(1)
        address = f"{HOST}:{lease.ports[0]}"
        command = [self.program, "grpc-proxy", "start", f"--endpoints={','.join(self.endpoints)}"]
        command += [f"--listen-addr={address}", f"--advertise-client-url={address}"]
        proxy = Process("etcd-proxy", command, self.directory / "proxy.log")
        try:
            proxy.start()
            deadline = time.monotonic() + DEADLINE_S
            while proxy.pid and not _is_listening(lease.ports[0]):
                assert time.monotonic() < deadline, f"{proxy.name} is not listening\n{proxy.log_tail()}"
                time.sleep(0.02)
            yield address
        finally:
            proxy.kill()
            lease.release()

    def leader(self) -> int:
        """Return the index of etcd's leader."""
        for number in range(self.size):
            status = self.call_gateway("/v3/maintenance/status", {}, member=number)
            if status["header"]["member_id"] == status["leader"]:
                return number
        raise AssertionError("etcd has no leader")

    def call_gateway(self, path: str, body: dict[str, Any], *, member: int = 0, token: str = "") -> Any:
        """POST to etcd's JSON gateway and return the decoded response."""
        headers = {"Content-Type": "application/json"} | ({"Authorization": token} if token else {})
        url = f"{self._scheme}://{self.members[member].endpoint}{path}"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)  # noqa: S310 - our own address
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self._ssl_context())
        )
        with opener.open(request, timeout=5) as reply:
            return json.load(reply)

    def add_user(self, user: str, password: str, *, prefix: str, root_password: str) -> None:
        """Enable authentication, and give `user` read and write access to `prefix` only."""
        self.call_gateway("/v3/auth/user/add", {"name": "root", "password": root_password})
        self.call_gateway("/v3/auth/role/add", {"name": "root"})
        self.call_gateway("/v3/auth/user/grant", {"user": "root", "role": "root"})
        self.call_gateway("/v3/auth/user/add", {"name": user, "password": password})
        self.call_gateway("/v3/auth/role/add", {"name": "keeper"})
        self._grant("READWRITE", prefix)
        self.call_gateway("/v3/auth/user/grant", {"user": user, "role": "keeper"})
        self.call_gateway("/v3/auth/enable", {})

    def make_read_only(self, *, prefix: str, root_password: str) -> None:
        """Revoke write access from the user that `add_user` created."""
        login = self.call_gateway("/v3/auth/authenticate", {"name": "root", "password": root_password})
        self._grant("READ", prefix, login["token"])

    def _grant(self, access: str, prefix: str, token: str = "") -> None:
        start, end = prefix.encode(), prefix.encode()[:-1] + bytes([prefix.encode()[-1] + 1])
        permission = {"permType": access, "key": _base64(start), "range_end": _base64(end)}
        self.call_gateway("/v3/auth/role/grant", {"name": "keeper", "perm": permission}, token=token)

    def compact(self) -> None:
        """Compact all history, as an operator or another client may do at any time."""
        revision = self.call_gateway("/v3/kv/range", {"key": _base64(b"none")})["header"]["revision"]
        try:
            self.call_gateway("/v3/kv/compaction", {"revision": revision})
        except urllib.error.HTTPError as error:
            with error:
                if b"has been compacted" not in error.read():
                    raise

    def put(self, key: bytes, value: bytes) -> None:
        """Write a key, bypassing the client under test."""
        self.call_gateway("/v3/kv/put", {"key": _base64(key), "value": _base64(value)})

    def count_keys(self, prefix: bytes) -> int:
        """Count the keys that start with `prefix`."""
        end = prefix[:-1] + bytes([prefix[-1] + 1])
        body = {"key": _base64(prefix), "range_end": _base64(end), "count_only": True}
        return int(self.call_gateway("/v3/kv/range", body).get("count", 0))

    def delete(self, prefix: bytes) -> None:
        """Delete all keys that start with `prefix`."""
        end = prefix[:-1] + bytes([prefix[-1] + 1])
        self.call_gateway("/v3/kv/deleterange", {"key": _base64(prefix), "range_end": _base64(end)})

    def is_healthy(self, number: int) -> bool:
        """Return whether a member serves quorum reads."""
        try:
            self.call_gateway("/v3/kv/range", {"key": _base64(b"none")}, member=number)
        except urllib.error.HTTPError as error:
            error.close()
            # We send no token, so an authentication error also shows that the member is up.
            return error.code in {400, 401, 403}
        except OSError, ValueError:
            return False
        return True

    def _ssl_context(self) -> ssl.SSLContext | None:
        if self.tls is None:
            return None
        context = ssl.create_default_context(cafile=str(self.tls.ca))
        if self.tls.certificate is not None:
            context.load_cert_chain(self.tls.certificate, self.tls.key)
        return context


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def _base64(value: bytes) -> str:
    return b64encode(value).decode()
