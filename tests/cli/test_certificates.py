"""Tests that every process accepts the output of `callboard certificates`."""

import asyncio
import os
import shlex
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from cryptography import x509

from callboard.cli import certificates
from callboard.cli.main import main
from callboard.host import Host, MemoryStore, Router
from callboard.transport.identity import (
    ClientIdentity,
    HostIdentity,
    Identity,
    OperatorIdentity,
    ReplicaIdentity,
    inspect_certificate,
)
from callboard.transport.tls import TlsFiles, check_own_certificate
from harness.cluster.processes import DEADLINE_S, Cluster, ServerProcess, run_command
from tests.support.cart import Cart

ALL_ROLES = ("--replica", "replica-1", "--host", "shop/h1.example:7301", "--client", "shop/web", "--operator", "Ada L")


def run_certificates(directory: Path, *options: str, code: int = 0) -> str:
    """Run `callboard certificates`, check its exit code and return its output."""
    result = CliRunner().invoke(main, ["certificates", str(directory), *options])
    assert result.exit_code == code, result.output
    assert result.exception is None or code
    return result.output


def find_usage(output: str, owner: str) -> str:
    """Return the usage instructions printed for one certificate's owner."""
    (found,) = (each for each in output.split("\n\n") if each.startswith(f"{owner}, until 20"))
    return found.partition(":\n")[2]


def split_usage(output: str, owner: str) -> list[str]:
    """Split the usage instructions for `owner` into shell words."""
    return shlex.split(find_usage(output, owner).replace("\\\n", ""))


def read_exports(output: str, owner: str) -> dict[str, str]:
    """Return the environment variables printed for a host, router or operator."""
    return dict(each.split("=") for each in split_usage(output, owner) if each != "export")


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[ServerProcess]:
    """Provide a replica process that has not been started."""
    cluster = Cluster(1, directory=tmp_path)
    yield cluster.servers[0]
    await cluster.close()


@pytest.mark.slow
@pytest.mark.process
async def test_printed_instructions_work_for_all_roles(server: ServerProcess, tmp_path: Path) -> None:
    output = run_certificates(tmp_path / "our certificates", *ALL_ROLES)
    program, serve, *flags = split_usage(output, "replica replica-1")
    assert (program, serve) == ("callboard", "serve")
    server.command += flags
    server.start()
    with patch.dict(os.environ, read_exports(output, "host shop/h1.example:7301")):
        host, worker = (Host(cluster=server.address, actors=[Cart], store=store) for store in [MemoryStore()] * 2)
    with patch.dict(os.environ, read_exports(output, "client shop/web")):
        router = Router(cluster=server.address)
    async with asyncio.timeout(DEADLINE_S), host, worker, router:
        assert await host.client.actor(Cart, "a").add() == 1
        assert await router.client.actor(Cart, "a").add() == 2
        for line in (("status",), ("cordon", host.name, "--namespace", "shop")):
            with patch.dict(os.environ, read_exports(output, "operator Ada L")):
                done = await run_command(*line, f"--address={server.address}")
            assert done.returncode == 0, done.stderr


def test_each_certificate_identifies_its_owner_and_is_not_a_ca(tmp_path: Path) -> None:
    run_certificates(
        tmp_path, *ALL_ROLES, "--address", "replica-1=10.0.0.1", "--address", "replica-1=r1.example", "--days", "3"
    )
    found: set[Identity] = set()
    for file in tmp_path.glob("*.pem"):
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
        key = file.with_suffix(".key")
        assert stat.S_IMODE(key.stat().st_mode) == 0o600
        usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
        assert (
            inspect_certificate(certificate).may_issue
            == usage.key_cert_sign
            == (file.name == "ca.pem")
            != usage.digital_signature
        )
        if file.name != "ca.pem":
            assert (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days == 3
            found.add(inspect_certificate(certificate).identity())
    replica = ReplicaIdentity(frozenset({"replica-1"}))
    others = HostIdentity("shop", "h1.example:7301"), ClientIdentity("shop", "web"), OperatorIdentity("Ada L")
    assert found == {replica, *others}
    facts = inspect_certificate(x509.load_pem_x509_certificate((tmp_path / "replica-1.replica.pem").read_bytes()))
    assert {"10.0.0.1", "r1.example"} < facts.names


def test_a_second_run_adds_certificates_and_changes_none(tmp_path: Path) -> None:
    run_certificates(tmp_path, "--replica", "r1", "--address", "r1=10.0.0.1")
    before = {file: file.read_bytes() for file in tmp_path.iterdir()}
    output = run_certificates(tmp_path, "--replica", "r1", "--operator", "ops")
    assert "replica r1, until" in output
    assert "--initial-cluster" in output  # without which `callboard serve --id r1` refuses to start
    assert len(list(tmp_path.iterdir())) == len(before) + 2
    text = "r1.replica.pem exists, but it names 10.0.0.1, "
    assert text in run_certificates(tmp_path, "--replica", "r1", "--address", "r1=10.0.0.2", code=1)
    assert {file: file.read_bytes() for file in before} == before
    (tmp_path / "ops.operator.pem").unlink()
    assert "ops.operator.key exists without" in run_certificates(tmp_path, "--operator", "ops", code=1)
    (tmp_path / "ca.key").unlink()
    assert "ca.key: No such file" in run_certificates(tmp_path, "--operator", "ops", code=1)
    (tmp_path / "ca.key").write_bytes((tmp_path / "r1.replica.key").read_bytes())
    assert "are not a CA created by this command" in run_certificates(tmp_path, "--operator", "eve", code=1)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ((), "specify at least one --replica"),
        (("--host", "h1"), "--host 'h1' is not of the form NAMESPACE/NAME"),
        (("--client", "/web"), "--client '/web' is not of the form NAMESPACE/NAME"),
        (("--operator", ""), "'' is not a valid name"),
        (("--operator", "Ä" * 99), "its name in a certificate would have"),
        (("--replica", "r1", "--address", "r2=10.0.0.1"), "--address 'r2=10.0.0.1' is not of the form OWNER=ADDRESS"),
        (("--replica", "r1", "--address", "r1=callboard"), "names that end in callboard are identities"),
        (("--replica", "r1", "--address", "r1"), "--address 'r1' is not of the form OWNER=ADDRESS"),
        (
            ("--replica", "r1", "--address", "r1=é.example"),
            "address 'é.example' is neither an IP address nor a DNS name",
        ),
    ],
)
def test_invalid_options_create_no_files(options: tuple[str, ...], text: str, tmp_path: Path) -> None:
    assert text in " ".join(run_certificates(tmp_path / "new", *options, code=2).split())
    assert not (tmp_path / "new").exists()


def test_certificate_without_key_is_an_error(tmp_path: Path) -> None:
    run_certificates(tmp_path, "--operator", "ops")
    next(tmp_path.rglob("ops.operator.key")).unlink()
    assert "ops.operator.pem exists without" in run_certificates(tmp_path, "--operator", "ops", code=1)


@pytest.mark.parametrize("left_s", [3600, -3600])
def test_expiring_ca_is_named_although_the_certificate_ends_with_it(tmp_path: Path, left_s: int) -> None:
    run_certificates(tmp_path, "--replica", "r1", "--days", str(certificates.CA_DAYS))
    files = TlsFiles(ca=tmp_path / "ca.pem", certificate=tmp_path / "r1.replica.pem", key=tmp_path / "r1.replica.key")
    end_s = x509.load_pem_x509_certificate(files.ca.read_bytes()).not_valid_after_utc.timestamp()
    expiry_s, problems = check_own_certificate(files, end_s - left_s, ReplicaIdentity(frozenset({"r1"})))
    assert expiry_s == end_s
    assert any(problem.startswith("needs a renewed or new CA first") for problem in problems)


def test_expired_ca_is_an_error(tmp_path: Path) -> None:
    with patch.object(certificates, "CA_DAYS", 0):
        run_certificates(tmp_path, "--operator", "ada")
    output = " ".join(run_certificates(tmp_path, "--operator", "eve", code=1).split())
    assert "ca.pem expired on 20" in output
    assert "create a new one in another directory" in output
    assert not list(tmp_path.glob("eve.*"))
