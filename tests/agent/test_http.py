"""The agent's HTTP interface on real sockets. Every exchange is checked against the OpenAPI file."""

import asyncio
import io
import json
import socket
import stat
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import aiohttp
import jsonschema
import msgspec
import pytest
import yaml
from attrs import evolve

from callboard.agent import http
from callboard.agent.agent import Agent
from callboard.agent.contract import Poll
from callboard.agent.http import AgentServer
from callboard.agent.settings import AgentSettings
from callboard.server.settings import HostServiceSettings
from callboard.system import System
from callboard.transport.listener import AddressError
from harness.cluster.processes import REPOSITORY
from tests.support.replicas import LONG_TIMEOUTS, memory_settings, run_replica

API = yaml.load((REPOSITORY / "spec/agent.openapi.yaml").read_text(), yaml.CSafeLoader)


def validate(value, schema):
    jsonschema.Draft202012Validator({**schema, "components": API["components"]}).validate(value)


class Client:
    def __init__(self, agent, session, address):
        self.agent, self.session, self.address, self.token = agent, session, address, ""

    async def request(self, method, path, **options):
        """Return the status and the body, which must be as the OpenAPI file describes them."""
        async with self.session.request(method, path, **options) as response:
            body = await response.json()
        described = API["paths"][path.partition("?")[0]][method]["responses"][str(response.status)]
        described = API["components"]["responses"]["Error"] if "$ref" in described else described
        validate(body, described["content"]["application/json"]["schema"])
        return response.status, body

    async def poll(self, holding=(), **fields):
        poll = {"token": self.token, "holding": list(holding), **fields}
        validate(poll, API["components"]["schemas"]["Poll"])
        status, reply = await self.request("post", "/v1/lease", json=poll)
        assert status == 200, reply
        assert reply.keys() == API["components"]["schemas"]["Lease"]["properties"].keys()
        self.token = reply["token"]
        return reply

    async def take_shards(self):
        while not (reply := await self.poll())["shards"]:
            pass
        return reply


@asynccontextmanager
async def run_agent(listen="127.0.0.1:0", shards=3, **options):
    hosts = HostServiceSettings(handoff=LONG_TIMEOUTS, for_development=True)
    async with run_replica(evolve(memory_settings(), host_service=hosts)) as replica:
        cluster = (f"127.0.0.1:{replica.grpc_port}",)
        settings = AgentSettings(cluster=cluster, namespace="kv", shards=shards, name="a", address="a:7000")
        agent = Agent(settings, System(), None)
        server = AgentServer(agent, **{"all_users": False, "has_command": False} | options)
        agent.start()
        try:
            address = await server.start(listen)
            is_unix = address.startswith("unix:")
            connector = aiohttp.UnixConnector(address.removeprefix("unix:")) if is_unix else None
            async with aiohttp.ClientSession("http://agent" if is_unix else address, connector=connector) as session:
                yield Client(agent, session, address)
        finally:
            await agent.stop()
            await server.stop()


def test_the_openapi_file_has_the_fields_of_a_poll():
    described = API["components"]["schemas"]["Poll"]
    fields = msgspec.structs.fields(Poll)
    assert list(described["properties"]) == [each.name for each in fields]
    assert described["required"] == [each.name for each in fields if each.required]


async def test_a_service_gets_shards_winds_them_down_and_leaves():
    async with run_agent() as client:
        shards = (await client.take_shards())["shards"]
        assert list(shards) == ["0", "1", "2"]
        assert all(2**53 < int(fence) < 2**63 for fence in shards.values())
        _, table = await client.request("get", "/v1/owners")
        assert table["owners"] == [{"name": "a", "address": "a:7000"}] * 3
        for accepted, encoding in [("identity", None), ("gzip;q=0", None), ("deflate, gzip", "gzip")]:
            async with client.session.get("/v1/owners", headers={"Accept-Encoding": accepted}) as response:
                assert (await response.json(), response.headers.get("Content-Encoding")) == (table, encoding)
        waiting = asyncio.ensure_future(client.request("get", f"/v1/owners?after={table['version']}"))
        while (reply := await client.poll([0, 1, 2], leaving=True, cpu_ms={"1": 1.5}, unhealthy=""))["shards"]:
            pass
        assert reply["release"] == shards
        while not (await client.poll(leaving=True))["left"]:
            pass
        assert (await waiting)[1]["version"] != table["version"]


async def test_a_bad_request_names_its_cause_and_changes_nothing():
    async with run_agent() as client:
        shards = (await client.take_shards())["shards"]
        good = {"token": client.token, "holding": [], "leaving": True}
        agent_id, number, _ = client.token.split(".")
        for body, status, cause in [
            (b"", 400, "truncated"),
            (b"token=", 400, "JSON is malformed"),
            (b'{"token": "\xff", "holding": []}', 400, "Invalid UTF-8"),
            (b'{"token": "", "holding": [], "x": ' + b"[" * 100_000, 400, "unknown field `x`"),
            ({"token": client.token}, 400, "missing required field `holding`"),
            (good | {"holding": None}, 400, "got `null` - at `$.holding`"),
            (good | {"holding": ["1"]}, 400, "got `str` - at `$.holding[0]`"),
            (good | {"holding": [-1]}, 400, ">= 0"),
            (good | {"holding": [3]}, 400, "numbered from 0 to 2"),
            (good | {"cpu_ms": {"3": 1}}, 400, "`cpu_ms` has shard 3"),
            (good | {"leave": True}, 400, "unknown field `leave`"),
            (good | {"token": "undefined"}, 400, "`token` is not from an agent"),
            (good | {"token": f"{agent_id}.{number}.999999"}, 400, "has not issued"),
            (good | {"unhealthy": "x" * http.POLL_BYTES_MAX}, 413, "larger than"),
        ]:
            content = body if isinstance(body, bytes) else json.dumps(body).encode()
            found, reply = await client.request("post", "/v1/lease", data=io.BytesIO(content))
            assert (found, cause in reply["error"]) == (status, True), reply
        for headers, cause in [({"Origin": "http://localhost"}, "web pages"), ({"Host": "a.example"}, "host name")]:
            found, reply = await client.request("post", "/v1/lease", json=good, headers=headers)
            assert (found, cause in reply["error"]) == (403, True), reply
        async with client.session.get("/v1/lease") as response:
            assert (response.status, "POST /v1/lease" in (await response.json())["error"]) == (405, True)
        _, other = await client.request("post", "/v1/lease", json={"token": "", "holding": []})
        assert (await client.request("post", "/v1/lease", json={"token": other["token"], "holding": []}))[0] == 409
        assert not client.agent.session.end_reason
        assert {str(shard): str(fence) for shard, fence in client.agent.session.lending.shards.items()} == shards


async def test_a_body_that_never_ends_and_too_many_routers_are_refused(monkeypatch):
    async def stall():
        yield b"{"
        await asyncio.Future()

    async with run_agent() as client:
        await client.take_shards()
        monkeypatch.setattr(http, "BODY_TIMEOUT_S", 0.01)
        monkeypatch.setattr(http, "ROUTERS_MAX", 0)
        assert (await client.request("post", "/v1/lease", data=stall()))[0] == 408
        assert await client.request("get", "/v1/owners") == (503, {"error": "0 routers are waiting already"})


async def test_a_poll_that_offers_http_2_is_served():
    """Java's HttpClient does so by default."""
    async with run_agent() as client:
        headers = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAEAAEAA"}
        for _ in range(2):
            assert (await client.request("post", "/v1/lease", json={"token": "", "holding": []}, headers=headers))[
                0
            ] == 200


@pytest.mark.slow
async def test_the_largest_poll_fits():
    async with run_agent(shards=16_384) as client:
        poll = {"holding": list(range(16_384)), "cpu_ms": dict.fromkeys(range(16_384), 1e12 / 7)}
        reply = {"token": "", "shards": {}}
        while not reply["shards"]:  # without the OpenAPI file, whose check of such a reply takes seconds
            async with client.session.post("/v1/lease", json=poll | {"token": reply["token"]}) as response:
                reply = await response.json()
        assert len(reply["shards"]) == 16_384


@pytest.mark.parametrize(("all_users", "mode"), [(False, 0o600), (True, 0o666)])
async def test_a_unix_socket_replaces_only_a_dead_one(all_users, mode):
    with TemporaryDirectory() as directory:  # `tmp_path` can be too long for a socket
        path = Path(directory, "agent")
        with socket.socket(socket.AF_UNIX) as dead:
            dead.bind(str(path))
        async with run_agent(f"unix:{path}", all_users=all_users) as client:
            assert stat.S_IMODE((await asyncio.to_thread(path.stat)).st_mode) == mode
            second = AgentServer(client.agent, all_users=False, has_command=False)
            with pytest.raises(AddressError, match="another process or file uses that path"):
                await second.start(f"unix:{path}")
            await second.stop()
            await client.take_shards()
        assert not await asyncio.to_thread(path.exists)


@pytest.mark.parametrize("listen", ["0.0.0.0:0", "192.0.2.1:7000", "/run/agent", "unix:/nonexistent/agent"])
async def test_the_agent_listens_only_locally(listen):
    server = AgentServer(None, all_users=True, has_command=False)
    with pytest.raises(AddressError, match="--listen: "):
        await server.start(listen)
