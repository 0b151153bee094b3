"""Tests that commands report operator errors, and never report success after a failed or uncertain change.

Exit codes: 0 success, 1 rejected, 2 usage error, 3 unknown outcome.
"""

import asyncio
import contextlib
import errno
import itertools
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from unittest.mock import AsyncMock

import click
import pytest
from attrs import evolve
from click.testing import CliRunner
from structlog.testing import capture_logs

from callboard.cli import dev_server
from callboard.cli.files import write_durably
from callboard.cli.main import main
from callboard.cli.printing import format_timestamp, print_reply
from callboard.consensus.interface import ReadFailed
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.host import Actor, MemoryStore, method
from callboard.protos.generated import admin_pb2
from callboard.server.admin.service import SERVICE
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.transport import OK, Code, Reason, ServerCall, Service, Status, StatusError
from harness.cluster.processes import REPOSITORY
from tests.support.log_driver import make_two_namespace_log
from tests.support.replicas import LONG_TIMEOUTS, callboard, join, make_host, memory_settings, run_replica, until
from tests.support.transports import run_server

CARTS = "--namespace=carts"
LONG_TIMEOUT_SETTINGS = evolve(memory_settings(), host_service=HostServiceSettings(handoff=LONG_TIMEOUTS))

WRONG_USAGE: list[tuple[tuple[str, ...], str]] = [
    (("status", "--timeout=0"), "0 is out of range: 1ms to 1h is allowed"),
    (("status", "--timeout=5"), "'5' is not a duration such as 500ms, 8s or 1m30s"),
    (("status", "--address="), "'' is not host:port"),
    (("status", "--address=127.0.0.1"), "'127.0.0.1' is not host:port"),
    (("status", "--address=127.0.0.1:1,"), "'' is not host:port"),
    (("backup", "FILE", "--address=127.0.0.1:99999"), "'127.0.0.1:99999' is not host:port"),
    (("status", "--tls-cert-file=x"), "--tls-cert-file has no effect without --tls-ca-file"),
    (("status", "--tls-ca-file=nowhere.pem"), "cannot read the certificate authority file nowhere.pem"),
    (("status", f"--tls-ca-file={__file__}"), "holds no PEM certificate"),
    (("status", "--output=yaml"), "'yaml' is not one of 'table', 'json'"),
    (("lookup", "Cart", ""), "'' is not a valid name"),
    (("lookup", "Cart"), "Missing argument 'ID'"),
    (("lookup", "Cart", "alice", "--namespace="), "'' is not a valid name"),
    (("cordon", ""), "'' is not a valid name"),
    (("drain", "--wait"), "specify either HOST or --label KEY=VALUE"),
    (("drain", "h1", "--wait-timeout=-1s"), "'-1s' is not a duration"),
    (("namespace", "create", "n", "--drain=0"), "0 is out of range: 1ms to 1000h is allowed"),
    (("lookup", "Cart", "\udcff"), "is not UTF-8"),
    (("namespace", "create", "n", "--max-isolation=1m"), "--max-isolation is for --policy eventual"),
    (("namespace", "create", "n", "--max-isolation=2000h"), "2000h is out of range"),
    (("drain", "--label=zone"), "zone is not of the form KEY=VALUE"),
    (("cordon", "--label=zone=a", "--label=zone=b"), "no host has both zone=a and zone=b"),
    (("uncordon", "--label=zone=a", "--label=zone=b"), "no host has both zone=a and zone=b"),
    (("cordon", "h1", "--label=a=b"), "specify either HOST or --label KEY=VALUE"),
    (("namespace", "create", "n", "--policy=nonsense"), "'nonsense' is not one of"),
    (("weight", "h1"), "Missing argument 'WEIGHT'"),
    (("weight", "h1", "10001"), "10001 is not in the range 0<=x<=10000"),
    (("doctor", "--retired=Cart"), "'Cart' is not NAMESPACE/TYPE"),
    (("remove", " "), "' ' is not a valid name"),
    (("restore", "nowhere.backup"), "cannot read nowhere.backup"),
    (("resize", "/dev/null", "--to=127.0.0.1:1", "--yes"), "/dev/null is not a regular file, so it cannot store"),
    (("resize", "-", "--to=127.0.0.1:1", "--yes"), "- is not a regular file, so it cannot store"),
    (("replica", "ticket", "--data-dir=x", "--id=../x"), "replica id '../x' is not 1 to 253 letters, digits"),
    (("serve", "--id=../x", "--initial-cluster=../x=127.0.0.1:8201"), "replica id '../x' is not"),
    (("serve", "--initial-cluster=a=127.0.0.1:1,b=127.0.0.1:1,c=127.0.0.1:2"), "'a' and 'b' have the same address"),
    (("serve", "--listen-address=127.0.0.1:7"), "127.0.0.1:7 has a port: pass 127.0.0.1 here and 7 to the matching"),
    (("serve", "--healthz-listen-address=[::1]:7"), "[::1]:7 has a port"),
    (("drian", "h1"), "No such command 'drian'"),
]


async def respond_with_http_error(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond to gRPC with an HTTP/1.1 error, as the console's port does."""
    writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    await reader.read()
    writer.close()


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.CANCELLED])
async def test_unknown_outcome_prints_request_id(code: Code) -> None:
    async def crash(_request: bytes, _call: ServerCall) -> bytes:
        """Simulate a replica that is killed after reading the request."""
        raise StatusError(code, "Socket closed")

    service = Service(SERVICE, unary={"MarkHost": crash, "DeleteNamespace": crash})
    async with run_server(service) as server:
        address = f"--address=127.0.0.1:{server.port}"
        given = await asyncio.to_thread(
            CliRunner().invoke, main, ["cordon", "h1", "--before-start", address, "--request-id=one"]
        )
        generated = await asyncio.to_thread(CliRunner().invoke, main, ["namespace", "delete", "n", address])
    console = await asyncio.start_server(respond_with_http_error, "127.0.0.1", 0)
    address = f"--address=127.0.0.1:{console.sockets[0].getsockname()[1]}"
    for_browsers = await asyncio.to_thread(CliRunner().invoke, main, ["status", address])
    console.close()
    with socket.socket() as reserved:  # keeps other servers from this port
        reserved.bind(("127.0.0.1", 0))
        address = f"--address=127.0.0.1:{reserved.getsockname()[1]}"
        rejected = await asyncio.to_thread(CliRunner().invoke, main, ["cordon", "h1", address])
        unanswered = await asyncio.to_thread(CliRunner().invoke, main, ["status", address])
    assert (given.exit_code, generated.exit_code, rejected.exit_code, unanswered.exit_code) == (3, 3, 3, 3)
    start = r"start the server there \(`callboard serve`, or `callboard dev` to develop\)"
    assert re.fullmatch(rf"Error: no replica is available: [\d.:]+: Connection refused: {start}\n", unanswered.stderr)
    assert "if it is callboard's console, use the gRPC port" in for_browsers.output
    assert "The change may have been made: repeat it with --request-id one" in given.output
    assert re.search(r"repeat it with --request-id [0-9a-f]{32}$", generated.output, re.MULTILINE)
    assert "may have been made" not in rejected.output, "there was no connection"


@pytest.mark.slow
async def test_outcome_is_unknown_unless_all_replicas_reject() -> None:
    replies = list[Reason | None]()

    async def fail(_request: bytes, _call: ServerCall) -> bytes:
        raise Status(Code.UNAVAILABLE, "any wording", replies.pop(0)).error()

    service = Service(SERVICE, unary={"MarkHost": fail})
    async with run_server(service) as first, run_server(service) as second:
        command = ["cordon", "h1", "--before-start", f"--address=127.0.0.1:{first.port},127.0.0.1:{second.port}"]
        for both in itertools.product((None, Reason.NOT_APPLIED, Reason.NOT_LEADER), repeat=2):
            replies[:] = both
            result = await asyncio.to_thread(CliRunner().invoke, main, command)
            assert (result.exit_code, "may have been made" in result.output) == (3, None in both), both


async def test_a_restore_has_a_longer_timeout_than_a_query(tmp_path: Path) -> None:
    """A restore must outlast `--timeout`, because an interrupted restore leaves a cluster that rejects all hosts."""

    async def restore_slowly(call: ServerCall) -> Status:
        while await call.read() is not None:
            pass
        await asyncio.sleep(0.05)
        await call.write(admin_pb2.RestoreReply(generation=7).SerializeToString())
        return OK

    write_durably(tmp_path / "backup", encode_state(make_two_namespace_log().state))
    async with run_server(Service(SERVICE, streams={"Restore": restore_slowly})) as server:
        command = ["restore", str(tmp_path / "backup"), f"--address=127.0.0.1:{server.port}", "--timeout=10ms"]
        result = await asyncio.to_thread(CliRunner().invoke, main, command)
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("linked", [False, True])
@pytest.mark.parametrize("mode", [None, 0o640])
def test_writing_a_file_preserves_symlink_and_permissions(mode: int | None, linked: bool, tmp_path: Path) -> None:
    file, link = tmp_path / "file", tmp_path / "link"
    link.symlink_to(file)
    if mode is not None:
        file.touch()
        file.chmod(mode)
    write_durably(link if linked else file, b"new")
    assert (file.read_bytes(), file.stat().st_mode & 0o777, link.is_symlink()) == (b"new", mode or 0o600, True)
    assert sorted(tmp_path.iterdir()) == [file, link]


def test_a_written_file_and_its_directory_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, synced = tmp_path / "file", []
    monkeypatch.setattr("os.fsync", lambda descriptor: synced.append((os.fstat(descriptor).st_ino, file.exists())))
    write_durably(file, b"new")
    assert synced == [(file.stat().st_ino, False), (tmp_path.stat().st_ino, True)]


@pytest.mark.parametrize("number", [errno.EACCES, errno.EINVAL, errno.ENOTSUP, errno.EIO])
def test_directory_sync_fails_only_on_io_error(number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def sync(descriptor: int) -> None:
        if os.fstat(descriptor).st_ino == tmp_path.stat().st_ino:
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr("os.fsync", sync)
    with pytest.raises(click.ClickException, match="Input/output") if number == errno.EIO else contextlib.nullcontext():
        write_durably(tmp_path / "file", b"new")


@pytest.mark.parametrize(("arguments", "text"), WRONG_USAGE, ids=lambda value: " ".join(value)[:40])
def test_usage_errors_are_reported_before_any_request(arguments: Sequence[str], text: str) -> None:
    result = CliRunner().invoke(main, list(arguments))
    assert (result.exit_code, result.stdout) == (2, "")
    assert text in result.stderr


@pytest.mark.parametrize("version", [4, 1_798_236_482 << 32 | 4], ids=["new", "restored"])
def test_json_output_types_do_not_depend_on_values(version: int, capsys: pytest.CaptureFixture[str]) -> None:
    reply = admin_pb2.StatusReply(namespaces=[admin_pb2.NamespaceStatus(name="7", version=version)])
    print_reply(reply, "json", print)
    (printed,) = json.loads(capsys.readouterr().out)["namespaces"]
    assert (printed["name"], printed["version"], printed["table_bytes"]) == ("7", version, 0)


@pytest.mark.slow
@pytest.mark.parametrize("words", ["--help", "certificates certs --operator ada"])
def test_a_full_output_disk_gives_a_one_line_error(words: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "callboard", *words.split()]
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run(command, check=False, stdout=full, stderr=subprocess.PIPE, cwd=tmp_path)
    assert (done.returncode, done.stderr) == (3, b"Error: cannot write the output: No space left on device\n")


class Tally(Actor):
    calls = 0

    @method
    async def add(self) -> str:
        Tally.calls += 1
        return "\N{SNOWMAN}"

    @method
    async def fail(self) -> None:
        Tally.calls += 1
        raise ValueError("sold out")

    @method
    async def hang(self) -> None:
        Tally.calls += 1
        await asyncio.Event().wait()


async def start_command(replica: Replica, line: str) -> asyncio.subprocess.Process:
    """Start `callboard LINE` from a shell, whose standard input is a pipe without a reader: `>&0` writes to it."""
    environment = {"CALLBOARD_ADDRESS": f"127.0.0.1:{replica.grpc_port}", "PYTHONIOENCODING": "latin-1"}
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as broken:
        return await asyncio.create_subprocess_shell(
            f"exec {shlex.quote(sys.executable)} -m callboard {line} --timeout=1m",
            stdin=broken,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env=os.environ | environment | {"PYTHONUNBUFFERED": ""},
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("actor call Tally a add >&0", 3),
        ("actor call Tally a add >/dev/full", 3),
        ("actor call Tally a add >/dev/full 2>&0", 3),
        ("actor call Tally a add 1</dev/null", 3),
        ("actor call Tally a add >&-", 0),
        ("actor call Tally a add", 0),  # the encoding lacks the result's character
        ("actor call Tally a fail 2>&0", 3),
        ("actor call Tally a fail 2>&-", 3),
        ("namespace create shop >&0", 3),
        ("namespace create shop >&-", 0),
    ],
)
async def test_unusable_output_does_not_make_an_effect_look_rejected(line: str, code: int) -> None:
    Tally.calls = 0
    async with run_replica() as replica, make_host(replica, "h", Tally, store=MemoryStore()):
        process = await start_command(replica, line)
        _, stderr = await process.communicate()
        assert Tally.calls == 1 or "shop" in replica.state.host_namespaces
    assert process.returncode == code, stderr
    assert b"Traceback" not in stderr


@pytest.mark.slow
@pytest.mark.parametrize("line", ["actor call Tally a hang", "drain h --wait"])
async def test_interrupt_does_not_make_an_effect_look_rejected(line: str) -> None:
    Tally.calls = 0
    async with run_replica() as replica, make_host(replica, "h", Tally, store=MemoryStore()):
        process = await start_command(replica, line)
        await until(lambda: bool(Tally.calls or replica.state.host_namespaces["default"].marks), "it has an effect")
        process.send_signal(signal.SIGINT)
        _, stderr = await process.communicate()
    assert process.returncode == 3, stderr
    assert b"may have had an effect" in stderr


@pytest.mark.slow
@pytest.mark.parametrize(("redirection", "code"), [(">&-", 2), (">&0", 3)])
async def test_a_backup_to_unusable_output_is_not_recorded(redirection: str, code: int) -> None:
    async with run_replica() as replica, make_host(replica, "h", Tally, store=MemoryStore()):
        process = await start_command(replica, f"backup - {redirection}")
        _, stderr = await process.communicate()
        assert (process.returncode, replica.state.last_backup_ms) == (code, 0), stderr


ALL_CORDONED = "All hosts of Cart, Lamp in namespace carts are cordoned, draining or leaving (h1, h2): they keep"

CASES: list[tuple[tuple[str, ...], int, str, str]] = [
    # arguments, exit code, standard output, standard error
    (("drain", "h11", "--wait", CARTS), 1, "", "no host h11 is a member of namespace carts: its members are h1, h2"),
    (("drain", "h11", CARTS), 1, "", "no host h11 is a member of namespace carts: its members are h1, h2"),
    (("drain", "--label=zone=x", "--wait", CARTS), 1, "", "no host with zone=x is a member of namespace carts"),
    (("drain", "h1", "--wait", "--namespace=empty"), 1, "", "namespace empty: it has no members"),
    (("drain", "h1", "--wait"), 1, "", "no namespace default; existing namespaces: carts, empty"),
    (("cordon", "h11", CARTS), 1, "", "nothing was changed: no host h11 is a member of namespace carts: its members"),
    (("uncordon", "h11", CARTS), 1, "", "nothing was changed: no host h11 is a member of namespace carts"),
    (("weight", "h11", "7", CARTS), 1, "", "If it starts later, add --before-start"),
    (("weight", "h11", "5", "--before-start", CARTS), 0, "h11 has weight 5", ""),
    (("weight", "h11", "7", CARTS), 0, "h11 has weight 7", "Warning: no host h11 is a member of namespace carts now"),
    (("members", CARTS), 0, "marked, but not a member of namespace carts: h11 (weight)", ""),
    (("cordon", "--label=zone=x", CARTS), 1, "", "no member of namespace carts has labels zone=x"),
    (("cordon", "h1", CARTS), 0, "h1 is cordoned\n", ""),
    (("uncordon", "h1", CARTS), 0, "h1 may get its share again\n", ""),
    (("remove", "h11", CARTS), 1, "", "nothing was removed: host h11 is not a member"),
    (("lookup", "Crat", "alice", CARTS), 1, "", "no host of namespace carts hosts actor type Crat"),
    (("lookup", "Cart", "alice"), 1, "", "no namespace default; existing namespaces: carts, empty"),
    (("members", "--namespace=shpo"), 1, "", "no namespace shpo; existing namespaces: carts, empty"),
    (("members", "--namespace=empty"), 0, "no hosts are registered\n", ""),
    (("handoff", "--namespace=shpo"), 1, "", "no namespace shpo; existing namespaces: carts, empty"),
    (("handoff", "--namespace=empty"), 0, "nothing is served in namespace empty: it has no hosts\n", ""),
    (("handoff",), 0, "carts      h1           1024   ", ""),
    (("namespace", "create", "a b"), 1, "", "namespace name 'a b' has spaces, slashes or control characters"),
    (
        ("namespace", "create", "carts", "--lease=9s"),
        1,
        "",
        "carts exists with lease_ms 600000, which cannot change to",
    ),
    (("namespace", "create", "carts", "--slot-bits=4"), 1, "", "exists with slot_bits 10, which cannot change to 4"),
    (
        ("namespace", "create", "n", "--policy=barrier", "--lease=9s"),
        1,
        "",
        "policy barrier has no slot or timing settings",
    ),
    (("namespace", "create", "carts"), 0, "namespace carts has policy exclusive (unchanged)\n", ""),
    (
        ("namespace", "create", "n", "--lease=1s", "--drain=1s", "--margin=500ms"),
        1,
        "",
        "lease 1000 ms is not above drain 1000 + margin 500 + 2 x tick 100 = 1700 ms",
    ),
    (
        ("namespace", "create", "n", "--policy=eventual", "--max-isolation=3s"),
        1,
        "",
        "max isolation 3000 ms is not above",
    ),
    (("namespace", "create", "lamps", "--policy=eventual", "--lease=4s"), 0, "lamps has policy eventual\n", ""),
    (("namespace", "create", "lamps", "--policy=eventual", "--lease=5s"), 1, "", "exists with lease_ms 4000, which"),
    (("namespace", "set", "lamps", "--lease=5s"), 1, "", "namespace lamps: policy eventual has no lease"),
    (("namespace", "set", "shpo", "--lease=11m", "--yes"), 1, "", "no namespace shpo"),
    (("namespace", "create", "carts", "--lease=11m"), 1, "", "run: callboard namespace set carts --lease 11m0s"),
    (("namespace", "set", "carts", "--lease=11m", "--yes"), 1, "", "lease 11m0s needs a durable state store"),
    (("namespace", "create", "long", "--lease=11m", "--failure-timeout=12m"), 0, "long has policy exclusive", ""),
    (("namespace", "set", "long", "--lease=11m", "--yes"), 0, "long has a lease of 11m0s (unchanged)", ""),
    (("namespace", "set", "long", "--lease=10m", "--yes"), 1, "", "lease 10m0s is below the current 11m0s"),
    (("namespace", "set", "carts", "--lease=25h", "--yes"), 1, "", "lease 90000000 ms exceeds the maximum"),
    (("namespace", "list"), 0, "lamps", ""),
    (("namespace", "list"), 0, "11m0s  keys", ""),
    (("namespace", "delete", "lamps"), 0, "namespace lamps is deleted", "adopts the state store of its first host"),
    (("namespace", "delete", "lamps"), 0, "already deleted", "adopts the state store"),
    (("namespace", "delete", "carts"), 1, "", "namespace carts still has 2 members"),
    (("namespace", "delete", "shpo"), 1, "", "no namespace shpo"),
    (("namespace", "take-store", "shpo"), 1, "", "no host namespace shpo"),
    (("cordon", "h1", "--namespace=shpo"), 1, "", "NOT_FOUND: no namespace shpo"),
    (("namespace", "create", "n" * 300), 1, "", "name has 300 characters; the limit is 255"),
    (("namespace", "create", "n", "--request-id", "x" * 65), 1, "", "request_id has 65 characters; the limit is 64"),
    (("drain", "h1", CARTS), 0, "h1 is draining\n", ""),
    (("drain", "h2", CARTS), 0, "h2 is draining\n", f"Warning: {ALL_CORDONED}"),
    (("handoff", CARTS), 0, ALL_CORDONED, ""),
    (("doctor",), 1, ALL_CORDONED.partition(" (")[0], ""),
    (("namespace", "take-store", "carts"), 0, "carts will adopt the store of the next host", ""),
    (("members", CARTS), 0, "no hosts are registered\n", ""),
]


@pytest.mark.slow
async def test_operator_mistakes_are_reported_as_failures() -> None:
    with capture_logs():
        async with run_replica(LONG_TIMEOUT_SETTINGS) as replica:
            await add_two_hosts(replica)
            for arguments, code, output, errors in CASES:
                result = await callboard(replica, *arguments)
                details = f"{' '.join(arguments)} -> {result.exit_code}\n{result.stdout}\n{result.stderr}"
                assert result.exit_code == code, details
                assert output in result.stdout, details
                assert bool(output) is bool(result.stdout), details
                assert errors in result.stderr, details
                assert bool(errors) is bool(result.stderr), details
                assert len(result.stderr.splitlines()) <= 1, details


COMMANDS_WITHOUT_QUORUM: list[tuple[tuple[str, ...], str]] = [
    # arguments, and the expected output from the replica's local state
    (("status",), "r1"),
    (("namespace", "list"), "carts"),
    (("members", "--namespace=carts"), "h1"),
    (("lookup", "Cart", "alice", "--namespace=carts"), "not known"),
    (("members", "--namespace=shpo"), ""),
    (("lookup", "Crat", "alice", "--namespace=carts"), ""),
    (("handoff",), ""),
    (("drain", "h1", "--wait", "--namespace=carts"), ""),
    (("drain", "h11", "--wait", "--namespace=carts"), ""),
    (("backup", "state.backup"), ""),
    (("remove", "h11", "--namespace=carts"), ""),
    (("cordon", "h1", "--namespace=nowhere"), ""),
]


@pytest.mark.slow
async def test_no_command_reports_success_without_a_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_quorum(*, timeout_ms: int) -> int:
        raise ReadFailed(f"no majority within {timeout_ms} ms")

    with capture_logs():
        async with run_replica(LONG_TIMEOUT_SETTINGS) as replica:
            await add_two_hosts(replica)
            monkeypatch.setattr(replica.engine, "read_barrier", no_quorum)
            for arguments, output in COMMANDS_WITHOUT_QUORUM:
                result = await callboard(replica, *arguments)
                details = f"{' '.join(arguments)} -> {result.exit_code}\n{result.stdout}\n{result.stderr}"
                assert result.exit_code == 3, details
                assert output in result.stdout, details
                assert bool(output) is bool(result.stdout), details
                assert len(result.stderr.splitlines()) == 1, details


async def check_special_files_are_kept(replica: Replica, directory: Path) -> None:
    """Check that a backup writes through links, pipes and devices.

    Otherwise, `callboard backup /dev/null` run as root would replace the device with a file.
    """
    link, kept, pipe = (directory / name for name in ("newest", "kept", "pipe"))
    link.symlink_to(kept)
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
    for file in (link, pipe):
        result = await callboard(replica, "backup", str(file))
        assert result.exit_code == 0, result.output
    command = [sys.executable, "-m", "callboard", "backup", "/dev/stdout", f"--address=127.0.0.1:{replica.grpc_port}"]
    for content in (
        await asyncio.to_thread(subprocess.check_output, command),
        os.read(reader, 1 << 16),
        kept.read_bytes(),
        (await callboard(replica, "backup", "-")).stdout_bytes,
    ):
        assert decode_state(content).host_namespaces.keys() == replica.state.host_namespaces.keys()
    os.close(reader)
    assert link.is_symlink()
    assert pipe.is_fifo()


@pytest.mark.slow
async def test_backups_report_time_and_content_and_are_never_empty(tmp_path: Path) -> None:
    file = tmp_path / "state.backup"
    with capture_logs():
        async with run_replica(LONG_TIMEOUT_SETTINGS) as replica:
            empty = await callboard(replica, "backup", str(file))
            assert empty.exit_code == 1
            assert "there is nothing to back up" in empty.stderr
            assert not file.exists()
            (tmp_path / "empty").write_bytes(encode_state(replica.state))
            nothing = await callboard(replica, "restore", str(tmp_path / "empty"))
            assert nothing.exit_code == 1
            assert "has no namespaces: there is nothing to restore" in nothing.stderr
            await add_two_hosts(replica)
            assert (await callboard(replica, "backup", str(tmp_path / "nowhere" / "file"))).exit_code == 1
            assert replica.state.last_backup_ms == 0, "a backup that was not written must not be recorded"
            made = json.loads((await callboard(replica, "backup", str(file), "-o", "json")).stdout)
            made_ms = replica.state.last_backup_ms
            facts = {"made": format_timestamp(made_ms), "namespaces": 2, "members": 2, "python_hosts": 2}
            assert facts.items() <= made.items()
            await check_special_files_are_kept(replica, tmp_path)
        assert made.items() <= json.loads(CliRunner().invoke(main, ["inspect", str(file), "-o", "json"]).stdout).items()
        async with run_replica(LONG_TIMEOUT_SETTINGS) as replica:
            cut = file.read_bytes()[:-1]
            inspected = CliRunner().invoke(main, ["inspect", "-"], input=cut)
            for damaged in (inspected, await callboard(replica, "restore", "-", stdin=cut)):
                assert (damaged.exit_code, len(damaged.stderr.splitlines())) == (1, 1)
                assert "is damaged" in damaged.stderr
            restored = await callboard(replica, "restore", "-", "-o", "json", stdin=file.read_bytes())
            assert facts.items() <= json.loads(restored.stdout).items()
            assert "will not report hosts that fail to rejoin" in restored.stderr
            assert (await callboard(replica, "restore", str(file))).stdout.startswith("nothing changed")
            assert (
                replica.metrics.registry.get_sample_value("callboard_last_backup_timestamp_seconds") == made_ms / 1000
            )


async def test_commands_do_not_overwrite_existing_files(tmp_path: Path) -> None:
    file = tmp_path / "precious"
    async with (
        run_replica(LONG_TIMEOUT_SETTINGS) as replica,
        run_replica(evolve(LONG_TIMEOUT_SETTINGS, await_restore=True)) as new,
    ):
        await add_two_hosts(replica)
        commands = {
            "backup": ("backup",),
            "resize": ("resize", "--yes", f"--to=127.0.0.1:{new.grpc_port}"),
            "replace_replica": ("replica", "replace", "r2"),
        }
        modules = (REPOSITORY / "impl/callboard/cli").glob("*.py")
        assert {each.stem for each in modules if "write_durably(" in each.read_text()} == {"files", *commands}
        # Each command that writes a file is tried with an earlier backup, and with a file of another kind.
        for command, content in product(commands.values(), (encode_state(replica.state), b"a journal")):
            file.write_bytes(content)
            result = await callboard(replica, *command, str(file))
            assert (result.exit_code, file.read_bytes()) == (1, content), command
            assert f"{file} exists" in result.stderr, command
        assert (replica.state.successor, replica.state.last_backup_ms) == (None, 0)


async def test_long_names_are_not_truncated_in_a_pipe() -> None:
    with capture_logs():
        async with run_replica(LONG_TIMEOUT_SETTINGS) as replica:
            name = "a-very-long-name-of-a-namespace-that-is-wider-than-all-that-fits-into-[eighty]-columns"
            await callboard(replica, "namespace", "create", name)
            for command in (("status",), ("namespace", "list")):
                assert name in (await callboard(replica, *command)).stdout


async def add_two_hosts(replica: Replica) -> None:
    """Create namespace `carts` with the disconnected hosts h1 and h2, and namespace `empty`."""
    for name in ("carts", "empty"):
        assert (await callboard(replica, "namespace", "create", name)).exit_code == 0
    await join(replica, "h1", "h2")


def test_a_backup_can_be_written_to_a_shell_pipe() -> None:
    reading, writing = os.pipe()
    write_durably(Path(f"/dev/fd/{writing}"), b"backup")
    assert os.read(reading, 100) == b"backup"
    os.close(reading)
    os.close(writing)


def test_a_backup_replaces_a_self_referencing_symlink(tmp_path: Path) -> None:
    (loop := tmp_path / "loop").symlink_to("loop")
    write_durably(loop, b"new")
    assert loop.read_bytes() == b"new"


def test_very_long_lease_needs_confirmation() -> None:
    result = CliRunner().invoke(main, ["namespace", "set", "carts", "--lease=30m"])
    assert result.exit_code == 2
    assert "--lease 30m0s cannot be shortened again" in result.stderr


@pytest.mark.parametrize("command", [["config", "check"], ["replica", "accept", "--data-dir=."]])
@pytest.mark.parametrize(("content", "words"), [(None, "cannot read"), (b"\xff\xfe\x00", "is not ")])
def test_a_missing_or_binary_file_gives_a_one_line_error(
    command: list[str], content: bytes | None, words: str, tmp_path: Path
) -> None:
    if content is not None:
        (tmp_path / "given").write_bytes(content)
    result = CliRunner().invoke(main, [*command, str(tmp_path / "given")], catch_exceptions=False)
    assert result.exit_code == 2
    assert str(tmp_path / "given") in result.output
    assert words in result.output or "does not exist" in result.output


async def test_only_a_refused_connection_proves_that_a_host_is_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        monkeypatch.setattr(asyncio, "wait_for", lambda work, _: work)  # no time limit on a busy machine
        assert not await dev_server.is_listening(address)
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(side_effect=TimeoutError))
    assert await dev_server.is_listening(address)
