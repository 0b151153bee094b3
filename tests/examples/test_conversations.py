"""Tests the web service in impl/examples/conversations, where any process can serve any conversation."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
import pytest_asyncio
from attrs import frozen

from callboard.cli.dependent import wrap_command
from callboard.testing import ActorTestCluster
from harness.cluster.processes import DEADLINE_S, REPOSITORY, Cluster, PortLease, wait_until
from tests.examples.loading import load_example

LONG_TIMEOUTS = ("--lease=3m", "--drain=1m", "--margin=10s", "--failure-timeout=10m")
"""These timeouts keep a slow machine from causing host removals or cancelled turns."""
ANSWER = "You want to know: why? "


@frozen
class Service:
    """The URLs of the web service's processes, and an HTTP client."""

    urls: list[str]
    browser: aiohttp.ClientSession


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def service(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Service]:
    lease, processes = PortLease(2), list[subprocess.Popen[bytes]]()
    async with Cluster(1, flags=LONG_TIMEOUTS) as cluster, aiohttp.ClientSession() as browser:
        service = Service([f"http://127.0.0.1:{port}/conversations" for port in lease.ports], browser)
        given = {"CALLBOARD_ADDRESS": cluster.addresses[0], "WORD_SECONDS": "0.02"}
        environment = {**os.environ, **given, "PYTHONPATH": str(REPOSITORY / "impl")}
        state, directory = tmp_path_factory.mktemp("state"), str(REPOSITORY / "impl" / "examples" / "conversations")
        for port in lease.ports:
            command = wrap_command(sys.executable, "-m", "uvicorn", "web:app", "--app-dir", directory, f"--port={port}")
            processes.append(subprocess.Popen(command, cwd=state, env=environment))  # noqa: ASYNC220

        async def is_responding() -> bool:
            try:
                return all([(await browser.get(f"{url}/nobody")).status == 200 for url in service.urls])
            except aiohttp.ClientError:
                return False

        try:
            await wait_until(is_responding, what="both processes respond")
            yield service
        finally:
            for process in processes:
                process.kill()
                process.wait()
            lease.release()


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.asyncio(loop_scope="module")
async def test_requests_reach_the_owner_of_a_conversation(service: Service) -> None:
    one, other = service.urls
    for name in map(str, range(6)):
        answer = await service.browser.post(f"{one}/{name}", data="why?")
        assert await answer.text() == ANSWER
        assert await (await service.browser.get(f"{other}/{name}")).json() == ["why?", ANSWER]
    async with service.browser.ws_connect(f"{other}/0/talk") as socket:
        await socket.send_str("why?")
        assert "".join([word async for word in read_until_empty(socket)]) == ANSWER


async def read_until_empty(socket: aiohttp.ClientWebSocketResponse) -> AsyncIterator[str]:
    while word := await socket.receive_str():
        yield word


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.asyncio(loop_scope="module")
async def test_answer_ends_on_stop_or_disconnect(service: Service) -> None:
    one, other = service.urls
    question = "why? " * 10_000
    answer = await service.browser.post(f"{one}/a", data=question)
    assert await answer.content.readany()
    assert (await service.browser.post(f"{other}/a/stop")).status == 204
    await answer.read()
    answer = await service.browser.post(f"{one}/a", data=question)
    assert await answer.content.readany()
    answer.close()

    async def both_are_kept() -> bool:
        return len(await (await service.browser.get(f"{other}/a")).json()) == 4

    await wait_until(both_are_kept, what="the actor has noticed that the browser left")


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.asyncio(loop_scope="module")
async def test_a_request_that_can_never_succeed_gets_status_400(service: Service) -> None:
    async with service.browser.get(f"{service.urls[0]}/{'a' * 2000}") as response:
        assert response.status == 400


async def test_answer_stopped_early_is_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    web = load_example("conversations/web.py")
    monkeypatch.setattr(web, "WORD_SECONDS", 2)
    async with ActorTestCluster(actors=[web.Conversation]) as cluster:
        conversation = cluster.client.actor(web.Conversation, "a")
        monkeypatch.setattr(web, "conversation", lambda _: conversation)
        await conversation.history()
        asking = asyncio.ensure_future(web.ask(SimpleNamespace(body=lambda: asyncio.sleep(0, b"why?"))))
        await cluster.advance(1_000)
        await conversation.stop()
        assert [word async for word in (await asking).body_iterator] == [""]


@pytest.mark.slow
async def test_long_answers_survive_two_deploys(monkeypatch: pytest.MonkeyPatch) -> None:
    web = load_example("conversations/web.py")
    monkeypatch.setattr(web, "WORD_SECONDS", 2)
    question = "why? " * 90
    async with ActorTestCluster(actors=[web.Conversation], hosts=2, leave_timeout_ms=web.ANSWER_MS) as cluster:

        async def ask(name: str) -> str:
            words = cluster.client.actor(web.Conversation, name, timeout_ms=web.WORD_MS).ask(question)
            return "".join([word async for word in words])

        answers = [asyncio.ensure_future(ask(name)) for name in "abcd"]
        stopping = []
        for _ in range(2):
            for old in tuple(cluster.hosts):
                await cluster.add_host()
                stopping.append(asyncio.ensure_future(cluster.stop(old)))
        assert not any(answer.done() for answer in answers)
        for name, answer in zip("abcd", answers, strict=True):
            assert await answer == f"You want to know: {question}"
            assert len(await cluster.client.actor(web.Conversation, name).history()) == 2
        await asyncio.gather(*stopping)


@pytest.mark.slow
@pytest.mark.process
def test_sigterm_stops_web_server_during_join(tmp_path: Path) -> None:
    directory = str(REPOSITORY / "impl" / "examples" / "conversations")
    environment = {**os.environ, "CALLBOARD_ADDRESS": "127.0.0.1:1", "PYTHONPATH": str(REPOSITORY / "impl")}
    command = wrap_command(sys.executable, "-m", "uvicorn", "web:app", "--app-dir", directory, "--port=0")
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert any("cannot register with the placement service" in line for line in process.stderr)
        process.terminate()
        assert "Application startup failed. Exiting." in process.communicate(timeout=DEADLINE_S)[1]
