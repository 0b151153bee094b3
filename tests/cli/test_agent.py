"""`callboard agent` as a real process, with real commands."""

import asyncio
import os
import signal
import sys
from contextlib import asynccontextmanager, suppress

import aiohttp
import pytest
from attrs import evolve
from click.testing import CliRunner

from callboard.agent.session import LEAVE_TIMEOUT_MS
from callboard.cli.main import main
from callboard.server.settings import HostServiceSettings
from harness.cluster.processes import DEADLINE_S, ENVIRONMENT, PortLease
from tests.support.replicas import LONG_TIMEOUTS, memory_settings, run_replica, until

SERVICE = """
import http.client, json, os, socket, sys
address = sys.argv[1] if sys.argv[1:] else os.environ["CALLBOARD_AGENT"]
def poll(token, holding):
    connection = http.client.HTTPConnection("localhost" if "unix:" in address else address.removeprefix("http://"))
    if "unix:" in address:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(address.removeprefix("unix:"))
    connection.request("POST", "/v1/lease", json.dumps({"token": token, "holding": holding}))
    return json.load(connection.getresponse())
token, holding = "", []
while True:
    reply = poll(token, holding)
    if "token" in reply:
        before, token, holding = holding, reply["token"], list(map(int, reply["shards"]))
        if holding != before:
            print(os.getpid(), os.environ.get("PORT"), len(holding), flush=True)
"""
PYTHON = (sys.executable, "-ISc")


@asynccontextmanager
async def spawn(*command, **options):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe, env=ENVIRONMENT, **options)
    try:
        async with asyncio.timeout(DEADLINE_S):
            yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


@asynccontextmanager
async def run_agent(*arguments, shards=4):
    """Yield an agent's process and its replica, whose leases outlast the test."""
    hosts = HostServiceSettings(handoff=LONG_TIMEOUTS)
    async with run_replica(evolve(memory_settings(), host_service=hosts)) as replica:
        epoch = await replica.wait_for_leader_epoch()
        await epoch.prepare_first_use()
        creation = evolve(epoch.build_shard_namespace("shards", 4, LONG_TIMEOUTS), earlier_lease_ms=0)
        assert (await epoch.proposer.propose(creation)).succeeded
        options = ("--address", f"127.0.0.1:{replica.grpc_port}", "--shards", str(shards), "--advertise", "kv:7001")
        command = (sys.executable, "-m", "callboard", "agent", *options, *arguments)
        async with spawn(*command, start_new_session=True) as process:
            yield process, replica


async def has_left(replica):
    def is_gone():
        namespace = replica.state.host_namespaces["shards"]
        return not namespace.members and not namespace.tombstones

    await until(is_gone, "the agent has left, and nobody waits for its lease")


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("is_unix", [False, True])
async def test_the_death_of_a_command_frees_its_shards_and_its_descendants(is_unix, tmp_path_factory):
    listen = ("--listen", f"unix:{tmp_path_factory.mktemp('a')}/s") if is_unix else ()
    shell = ("sh", "-c", 'echo $$; "$@" & wait', "sh")
    async with run_agent(*listen, "--", *shell, *PYTHON, SERVICE) as (agent, replica):
        command = int(await agent.stdout.readline())
        service, port, count = (await agent.stdout.readline()).split()
        assert (port, count) == (b"7001", b"4")
        os.kill(command, signal.SIGKILL)
        assert await agent.wait() == 128 + signal.SIGKILL
        await has_left(replica)
        with pytest.raises(ProcessLookupError):
            os.kill(int(service), 0)


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_the_death_of_a_command_does_not_free_the_shards_of_another_process(is_interrupted):
    """The service stands for a container, which outlives `docker run`."""
    async with run_agent("--", "sh", "-c", "echo $$ $CALLBOARD_AGENT; exec sleep 900") as (agent, replica):
        command, address = (await agent.stdout.readline()).decode().split()
        async with spawn(*PYTHON, SERVICE, address) as service:
            await service.stdout.readline()
            service.send_signal(signal.SIGSTOP)
            os.kill(int(command), signal.SIGKILL)
            while b"wait for their deadline" not in (line := await agent.stderr.readline()):
                assert line
            assert replica.state.host_namespaces["shards"].members
            if is_interrupted:
                agent.terminate()
                async with asyncio.timeout(LEAVE_TIMEOUT_MS / 1000):
                    assert await agent.wait() == 128 + signal.SIGKILL
                assert replica.state.host_namespaces["shards"].members
                return
            service.send_signal(signal.SIGCONT)
            assert (await service.stdout.readline()).split()[-1] == b"0"
            await agent.wait()
            await has_left(replica)


@pytest.mark.slow
@pytest.mark.process
async def test_ctrl_c_reaches_the_command_only_after_the_handoff_and_the_probes_work():
    lease = PortLease(1)
    try:
        metrics = f"127.0.0.1:{lease.ports[0]}"
        async with run_agent("--metrics", metrics, "--", *PYTHON, SERVICE) as (agent, replica):
            await agent.stdout.readline()
            async with aiohttp.ClientSession(f"http://{metrics}") as session:
                for path, expected in [
                    ("/healthz", "ok"),
                    ("/readyz", "ok"),
                    ("/metrics", 'callboard_agent_shards{state="serving"} 4.0'),
                    ("/metrics", "callboard_host_connected 1.0"),
                ]:
                    async with session.get(path) as response:
                        assert expected in (await response.text()).splitlines()
            os.killpg(agent.pid, signal.SIGINT)
            assert (await agent.stdout.readline()).split()[-1] == b"0"
            assert await agent.wait() == 128 + signal.SIGTERM
            await has_left(replica)
    finally:
        lease.release()


@pytest.mark.slow
@pytest.mark.process
async def test_a_refused_agent_stops_its_command_and_names_the_remedy():
    async with run_agent("--", "sleep", "900", shards=5) as (agent, _):
        assert b"Use --shards 4" in (await agent.communicate())[1]
        assert agent.returncode == 1


@pytest.mark.slow
@pytest.mark.process
async def test_an_agent_without_a_command_exits_after_the_handoff():
    async with run_agent("--listen", "127.0.0.1:0") as (agent, replica):
        address = (await agent.stderr.readline()).decode().split("'")[1]
        async with spawn(*PYTHON, SERVICE, address) as service:
            await service.stdout.readline()
            agent.terminate()
            assert await agent.wait() == 0
            await has_left(replica)


@pytest.mark.parametrize(
    ("arguments", "environment", "cause"),
    [
        ("--advertise a:1", {}, "--advertise needs --shards"),
        ("--shards 16385", {}, "1<=x<=16384"),
        ("--shards 2 --advertise 0.0.0.0:1", {}, "routers cannot dial"),
        ("--shards 2 --advertise a:1", {"CALLBOARD_NAMESPACE": "default"}, "confirm it with --namespace default"),
        ("", {"CALLBOARD_TLS_CA_FILE": "ca.pem"}, "TLS is only partly configured"),
    ],
)
def test_bad_options_are_refused(arguments, environment, cause):
    result = CliRunner().invoke(main, ["agent", *arguments.split()], env=environment)
    assert result.exit_code in {1, 2}
    assert cause in result.output


@pytest.mark.slow
@pytest.mark.process
async def test_grpc_is_silenced_in_the_agent_but_not_in_its_command():
    program = (
        "import atexit, os, sys; from callboard.cli.main import main; seen = []; "
        "sys.addaudithook(lambda event, details: event == 'import' and details[0] == 'grpc._cython.cygrpc' "
        "and seen.append(os.getenv('GRPC_VERBOSITY'))); atexit.register(lambda: print(*set(seen))); main()"
    )
    command = ("sh", "-c", "echo ${GRPC_VERBOSITY-unset}")
    async with run_replica(memory_settings()) as replica:
        options = ("--address", f"127.0.0.1:{replica.grpc_port}")
        async with spawn(sys.executable, "-c", program, "agent", *options, "--", *command) as agent:
            assert (await agent.stdout.read()).split() == [b"unset", b"NONE"]
