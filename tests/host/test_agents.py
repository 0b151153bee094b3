"""Tests real processes under OpenTelemetry's automatic instrumentation and Sentry's SDK."""

import json
import secrets
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from callboard.transport.tls import ClientTlsFiles
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.etcd import EtcdCluster
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import CALLBOARD, HOST, REPOSITORY, Cluster, Process, kill_all
from harness.tools import agents
from harness.tools.docs import extract_blocks
from tests.support.replicas import run_replica

pytestmark = [pytest.mark.slow, pytest.mark.process]


class Application:
    """Runs the programs of tests/support/monitored_app.py, and collects what Sentry's SDK would send."""

    def __init__(self, directory: Path, cluster: str) -> None:
        self._log = directory / "application.log"
        self._events = directory / "events"
        self._events.touch()
        self.environment = {agents.EVENTS_VARIABLE: str(self._events), "CALLBOARD_ADDRESS": cluster}

    async def run(self, agent: str, program: str, **variables: str) -> str:
        """Return the output of a program, which must succeed."""
        command = [sys.executable, "-m", agents.__name__, agent, "tests.support.monitored_app", program]
        process = Process(program, command, self._log, self.environment | variables)
        process.start()
        try:
            assert await process.wait_exit() == 0, process.log_tail()
        finally:
            kill_all([process])
        return self._log.read_text()

    def read_events(self) -> list[Any]:
        return [json.loads(line) for line in self._events.read_text().splitlines()]


@pytest.fixture
async def application(tmp_path: Path) -> AsyncIterator[Application]:
    async with run_replica() as replica:
        yield Application(tmp_path, f"{HOST}:{replica.grpc_port}")


@pytest.mark.parametrize("agent", agents.AGENTS)
async def test_clean_deploy_serves_remote_calls_and_sends_no_event(
    agent: str, application: Application, tmp_path: Path
) -> None:
    """The replica runs under the agent too. With TLS to etcd, it uses every kind of gRPC server and channel."""
    files = CertificateAuthority().write(tmp_path / "tls", replica_identity("etcd"), HOST)
    flags = [f"--etcd-ca-file={files.ca}", f"--etcd-cert-file={files.certificate}", f"--etcd-key-file={files.key}"]
    program = (agents.__name__, agent, *CALLBOARD)
    with EtcdCluster(
        tmp_path / "etcd", tls=ClientTlsFiles(ca=files.ca, certificate=files.certificate, key=files.key)
    ) as etcd:
        flags += etcd.flags
        async with Cluster(1, "etcd", flags=flags, environment=application.environment, program=program) as cluster:
            await application.run(agent, "deploy", CALLBOARD_ADDRESS=cluster.addresses[0])
            assert await cluster.servers[0].stop() == 0
    assert application.read_events() == []


def run_recipe(name: str) -> dict[str, Any]:
    """Run the guide's code block that defines `name`, and return its variables."""
    variables: dict[str, Any] = {}
    (code,) = (each for each in extract_blocks(REPOSITORY / "spec/guide/monitoring.md") if name in each)
    exec(code, variables)  # noqa: S102
    return variables


def test_sampler_in_the_guide_drops_only_queries_outside_a_trace() -> None:
    tracer = run_recipe("SkipQueries")["provider"].get_tracer("test")
    assert not tracer.start_span("SELECT").is_recording()
    with tracer.start_as_current_span("Cart/add"):
        assert tracer.start_span("SELECT").is_recording()


@pytest.mark.filterwarnings(r"ignore:\s*Eventlet is deprecated")  # version 2 of the SDK imports it
async def test_filter_in_the_guide_keeps_only_bugs_under_sentry_asyncio_integration(application: Application) -> None:
    await application.run("sentry", "deploy_and_fail_with_wrapped_tasks")
    recipe = run_recipe("skip_internal_tasks")
    kept = [each for each in application.read_events() if recipe["skip_internal_tasks"](each, {})]
    assert {each["exception"]["values"][-1]["type"] for each in kept} == {"KeyError"}


async def test_sentry_receives_the_exception_of_a_reminder(application: Application) -> None:
    await application.run("sentry", "fail_in_reminder")
    event = application.read_events()[0]
    (exception,) = event["exception"]["values"]
    assert (event["level"], exception["type"]) == ("error", "KeyError")
    assert [frame["function"] for frame in exception["stacktrace"]["frames"]] == ["on_reminder"]


async def test_sentry_receives_no_secret_after_an_internal_error(application: Application) -> None:
    secret = (await application.run("sentry", "fail_in_host_driver")).partition("secret=")[2].split()[0]
    events = str(application.read_events())
    assert "raise_bug" in events
    assert secret not in events
    assert not any("exception" in each for each in application.read_events()), "other frames could hold the secret"


@pytest.mark.parametrize(
    ("program", "cause"), [("fail_to_log_in", "does not exist"), ("fail_in_database_driver", "raise_bug")]
)
async def test_sentry_receives_no_database_password(
    program: str, cause: str, application: Application, database_server: PostgresServer
) -> None:
    password = secrets.token_hex()
    await application.run(
        "sentry", program, DATABASE_URL=f"postgresql://nobody:{password}@{HOST}:{database_server.port}/shop"
    )
    (event,) = application.read_events()
    exception = event["exception"]["values"][-1]
    assert cause in exception["value"]
    assert any(frame.get("vars") for frame in exception["stacktrace"]["frames"]), "local variables are not sent"
    assert password not in str(event)
