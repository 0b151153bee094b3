"""Commands refuse huge, endless and crafted files in one line, under a cap on memory and CPU time."""

import subprocess
import sys

import msgspec
import pytest

from callboard.core.state import snapshot
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import HostNamespace
from callboard.core.state.versions import Policy, Version
from callboard.server.admin.restore import RestoreRejectedError
from tests.support.caps import CAPS
from tests.support.replicas import run_replica

pytestmark = pytest.mark.slow

CAPPED = f"{CAPS}from callboard.cli.main import main; main()"


def seal(body):
    return snapshot.MAGIC + bytes([snapshot.FORMAT_VERSION]) + snapshot._compute_checksum(body) + body


def craft_backup(namespaces, tables):
    """Return a backup in which each table has a few bytes, and expands to 1 MiB."""
    state = ReplicatedState(host_namespaces={"n": HostNamespace(Policy.EXCLUSIVE, Version(), 16)})
    body = msgspec.msgpack.decode(snapshot._canonical_bytes(state))
    stored = body["native"]["n"] | {
        "tables": [{"owners": [[65536, 0]], "since": [[65536, each]]} for each in range(tables)],
        "actor_types": {f"T{each}": each for each in range(tables)},
    }
    body["native"] = {f"n{each}": stored for each in range(namespaces)}
    return seal(msgspec.msgpack.encode(body))


def run_capped(command, content, directory):
    file = directory / "file"
    if content is None:
        file.symlink_to("/dev/zero")
    else:
        file.write_bytes(content)
    with file.open("rb") as stdin:
        line = [sys.executable, "-c", CAPPED, *command.split()]
        return subprocess.run(line, cwd=directory, stdin=stdin, capture_output=True, text=True, check=False)


NESTED_BACKUP = seal(b"\x81\xa1x" + b"\x91" * 5_000_000 + b"\0")  # the limit is the size of the stack
CASES = {
    "endless config": ("config check file", None, "larger than the limit of 65,536 bytes"),
    "nested lists": ("config check file", b"port = " + b"[" * 2000 + b"]" * 2000, "nested too deeply"),
    "nested keys": ("config check file", b"port" + b".a" * 30_000 + b" = 1", "line 1 has more than 200 dots"),
    "UTF-16 config": ("config check file", "port = 1".encode("utf-16"), "save it as UTF-8"),
    "NUL in a path": ("config check file", rb'data-dir = "a\u0000"', "data-dir has a NUL character"),
    "endless backup": ("inspect file", None, "larger than the limit of 268,435,456 bytes"),
    "endless input": ("inspect -", None, "larger than the limit of 268,435,456 bytes"),
    "nested backup": ("inspect file", NESTED_BACKUP, "nested too deeply"),
    "too many tables": ("inspect file", craft_backup(1, 2000), "2000 tables have more than 2097152 slots"),
    "endless ticket": ("replica create --data-dir new file", None, "larger than the limit of 1,048,576 bytes"),
    "endless CA": ("status --tls-ca-file file --address 127.0.0.1:1", None, "larger than the limit of 1,048,576"),
}


@pytest.mark.parametrize("name", CASES)
def test_a_bad_file_is_refused_in_one_line(name, tmp_path):
    command, content, text = CASES[name]
    result = run_capped(command, content, tmp_path)
    assert result.returncode in {1, 2}
    assert result.stderr.splitlines()[-1].startswith("Error: ")
    assert text in result.stderr.splitlines()[-1]


def test_an_endless_ca_of_the_certificates_command_is_refused(tmp_path):
    (tmp_path / "ca.pem").symlink_to("file")
    result = run_capped("certificates . --replica r1", None, tmp_path)
    assert result.stderr == "Error: cannot use ca.pem: it is larger than the limit of 1,048,576 bytes\n"


def test_a_backup_of_huge_tables_is_inspected_without_expanding_them(tmp_path):
    result = run_capped("inspect file", craft_backup(100, 32), tmp_path)
    assert result.returncode == 0, result.stderr
    assert "n99 " in result.stdout


@pytest.mark.parametrize(("content", "text"), [(NESTED_BACKUP, "nested"), (craft_backup(1, 33), "33 tables")], ids=len)
async def test_the_leader_checks_a_backup_too(content, text):
    async with run_replica() as replica:
        with pytest.raises(RestoreRejectedError, match=text):
            await replica.admin.restorer.restore(content, 0, take_store=False)
