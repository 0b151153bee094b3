"""Tests the chat service in impl/examples/chat: its actor on virtual time, and its page in a real browser."""

import asyncio
import os
import signal
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from attrs import Factory, define
from httpx2 import ASGITransport, AsyncClient
from playwright.async_api import Locator, Request, Route, expect

from callboard.host import CallError, ReminderQuery, Router
from callboard.testing import ActorTestCluster
from harness.cluster.processes import DEADLINE_S, Cluster, wait_until
from harness.tools.docs import GUIDE, extract_blocks
from tests.examples.loading import EXAMPLES, load_example
from tests.examples.serving import FAULTS, UnreliableStore, interrupt, kill_owner, run_uvicorn, serve_example
from tests.support.browser import PHONE, find_readability_problems, open_page

example = load_example("chat/chat.py")
[EXCERPT] = [block for block in extract_blocks(GUIDE / "web.md") if "class Chat(" in block]
[READER] = [block for block in extract_blocks(GUIDE / "web.md") if "resubscribe(" in block]
WORDS = 30
WORD_MS = 1_000
HOUR_MS = 3_600_000


@pytest.fixture
def changing_model(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use a model that never repeats a word, so that a test notices if a word that a reader saw is written again."""
    serial = count()

    async def model(question: str, answer: str) -> AsyncGenerator[str]:
        for number in range(len(answer.split()), WORDS):
            await asyncio.sleep(WORD_MS / 1000)
            yield f"{question}:{number}:{next(serial)} "
            if question == "hang":
                await asyncio.Event().wait()
            if question == "fail" and number == 2:
                raise ConnectionError("the model is down")

    monkeypatch.setattr(example, "model", model)


@define
class Screen:
    """What a reader has received. It fails the reader if an update takes anything back."""

    exchanges: dict[int, Any] = Factory(dict)

    def __setitem__(self, number: int, exchange: Any) -> None:
        if shown := self.exchanges.get(number):
            assert exchange.id == shown.id
            assert exchange.answer == shown.answer if shown.done else exchange.answer.startswith(shown.answer)
        self.exchanges[number] = exchange

    def get_words(self, number: int) -> list[str]:
        return list(self.exchanges[number].answer.split()) if number in self.exchanges else []

    def is_done(self, number: int) -> bool:
        return number in self.exchanges and self.exchanges[number].done

    def assert_complete(self, *questions: str) -> None:
        assert len(self.exchanges) == len(questions)
        for number, question in enumerate(questions):
            assert self.is_done(number)
            words = [word.rpartition(":")[0] for word in self.get_words(number)]
            assert words == [f"{question}:{index}" for index in range(WORDS)]


@asynccontextmanager
async def watch(chat: Any) -> AsyncIterator[Screen]:
    """Follow a chat with the guide's reader."""
    program = dict(vars(example))
    exec(READER, program)  # noqa: S102
    screen = Screen()
    async with asyncio.TaskGroup() as tasks:
        reader = tasks.create_task(program["read"](chat, screen))
        yield screen
        reader.cancel()


def test_the_guide_quotes_the_example() -> None:
    source = (EXAMPLES / "chat" / "chat.py").read_text(encoding="utf-8").splitlines()
    quoted = EXCERPT[EXCERPT.index("@dataclass") :].splitlines()
    assert [line for line in quoted if line not in source] == []


@pytest.mark.usefixtures("changing_model")
async def test_a_question_during_an_answer_is_accepted_once() -> None:
    async with ActorTestCluster([example.Chat]) as cluster:
        chat = cluster.client.actor(example.Chat, "a", timeout_ms=WORD_MS)
        async with watch(chat) as screen:
            await chat.ask("1", "why")
            await cluster.until(lambda: bool(screen.get_words(0)))
            for _ in range(2):
                await chat.ask("2", "how")
            await cluster.until(lambda: 1 in screen.exchanges)
            assert not screen.is_done(0)
            await cluster.until(lambda: screen.is_done(1))
            screen.assert_complete("why", "how")


@pytest.mark.usefixtures("changing_model")
async def test_a_late_word_from_a_former_host_is_ignored() -> None:
    async with ActorTestCluster([example.Chat]) as cluster:
        chat = cluster.client.actor(example.Chat, "a")
        async with watch(chat) as screen:
            await chat.ask("1", "hang")
            await cluster.until(lambda: bool(screen.get_words(0)))
            assert not await chat.append("1", 0, "late ")
            await chat.stop("1")
            assert not await chat.append("1", len(screen.exchanges[0].answer), "late ")
            await cluster.until(lambda: screen.is_done(0))
            assert len(screen.get_words(0)) == 1
        assert not await cluster.store.list_reminders(ReminderQuery("default", "Chat"))


@pytest.mark.slow
@pytest.mark.usefixtures("changing_model")
async def test_stop_interrupts_a_silent_model_within_a_second() -> None:
    async with ActorTestCluster([example.Chat], latency_ms=(5, 5)) as cluster:
        chat = cluster.client.actor(example.Chat, "a")
        async with watch(chat) as screen:
            await chat.ask("1", "hang")
            await chat.ask("2", "why")
            await cluster.advance(60_000)
            stopping = asyncio.create_task(chat.stop("1"))
            await cluster.advance(1_000)
            assert stopping.result()
            assert screen.is_done(0)
            await cluster.advance(WORD_MS)
            assert screen.get_words(1), "the next answer has begun"


@pytest.mark.slow
@pytest.mark.usefixtures("changing_model")
async def test_stopping_a_waiting_question_leaves_the_current_answer_alone() -> None:
    async with ActorTestCluster([example.Chat]) as cluster:
        chat = cluster.client.actor(example.Chat, "a")
        async with watch(chat) as screen:
            await chat.ask("1", "why")
            await chat.ask("2", "how")
            await cluster.advance(WORD_MS - 1)
            await chat.stop("2")
            await cluster.advance(2)
            assert screen.get_words(0), "the model was not restarted"
            await cluster.advance(2 * WORDS * WORD_MS)
            assert len(screen.get_words(0)) == WORDS
            assert screen.is_done(1)
            assert screen.get_words(1) == []


@pytest.mark.slow
@pytest.mark.usefixtures("changing_model")
async def test_an_answer_continues_after_the_model_fails() -> None:
    async with ActorTestCluster([example.Chat]) as cluster:
        chat = cluster.client.actor(example.Chat, "a")
        async with watch(chat) as screen:
            await chat.ask("1", "fail")
            await cluster.until(lambda: screen.is_done(0))
            screen.assert_complete("fail")


@pytest.mark.slow
async def test_stopping_a_failing_answer_releases_the_next_question(monkeypatch: pytest.MonkeyPatch) -> None:
    async def model(question: str, _answer: str) -> AsyncGenerator[str]:
        if question == "fail":
            raise ConnectionError("the model is down")
        yield "yes"

    monkeypatch.setattr(example, "model", model)
    async with ActorTestCluster([example.Chat]) as cluster:
        chat = cluster.client.actor(example.Chat, "a")
        async with watch(chat) as screen:
            await chat.ask("1", "fail")
            await chat.ask("2", "next?")
            await cluster.advance(70_000)
            await chat.stop("1")
            await cluster.advance(1000)
            assert screen.is_done(1)


@pytest.mark.slow
@pytest.mark.usefixtures("changing_model")
async def test_a_subscription_survives_an_hour_of_silence() -> None:
    async with ActorTestCluster([example.Chat]) as cluster:
        chat = cluster.client.actor(example.Chat, "a")
        updates = chat.follow(0)
        assert await anext(updates) == example.Update(0)
        waiting = asyncio.ensure_future(anext(updates))
        await cluster.advance(HOUR_MS)
        assert not waiting.done()
        await chat.ask("1", "why")
        assert (await waiting).exchange.question == "why"
        await updates.aclose()


@pytest.mark.slow
@pytest.mark.usefixtures("changing_model")
async def test_a_deploy_does_not_wait_for_a_silent_model() -> None:
    async with ActorTestCluster([example.Chat], hosts=2) as cluster:
        await cluster.client.actor(example.Chat, "a").ask("1", "hang")
        await cluster.advance(2 * WORD_MS)
        began_ms = cluster.clock.now_ms()
        await cluster.stop(cluster.owner(example.Chat, "a"))
        assert cluster.clock.now_ms() - began_ms < 2_000


async def ask_until_confirmed(chat: Any, question: str) -> None:
    while True:
        with suppress(CallError):
            await chat.ask(question, question)
            return
        await asyncio.sleep(0.5)


@pytest.mark.slow
@pytest.mark.usefixtures("changing_model")
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("after_ms", [0, 7, 2_500, WORDS * WORD_MS], ids=["asking", "starting", "writing", "ending"])
async def test_a_reader_gets_each_word_once_despite_faults(fault: str, after_ms: int) -> None:
    store = UnreliableStore()
    async with ActorTestCluster([example.Chat], hosts=2, store=store, latency_ms=(5, 5)) as cluster:
        chat = cluster.client.actor(example.Chat, "a")
        async with watch(chat) as screen:
            await cluster.advance(100)
            asking = asyncio.create_task(ask_until_confirmed(chat, "why"))
            await cluster.advance(after_ms)
            await interrupt(cluster, store, fault, cluster.owner(example.Chat, "a"))
            await asking
            await asyncio.gather(
                ask_until_confirmed(chat, "how"), interrupt(cluster, store, fault, cluster.owner(example.Chat, "a"))
            )
            await cluster.until(lambda: screen.is_done(1))
            screen.assert_complete("why", "how")


@pytest.mark.slow
@pytest.mark.usefixtures("changing_model")
@pytest.mark.parametrize("fault", FAULTS)
async def test_an_answer_is_finished_without_a_reader(fault: str) -> None:
    store = UnreliableStore()
    async with ActorTestCluster([example.Chat], hosts=2, store=store) as cluster:
        chat = cluster.client.actor(example.Chat, "a")
        await chat.ask("1", "why")
        await chat.ask("2", "how")
        await cluster.advance((WORDS - 1) * WORD_MS)  # the first answer ends during the fault
        await interrupt(cluster, store, fault, cluster.owner(example.Chat, "a"))
        await cluster.advance(4 * WORDS * WORD_MS)
        async with watch(chat) as screen:
            await cluster.advance(WORD_MS // 2)
            screen.assert_complete("why", "how")


@pytest.mark.slow
async def test_statuses_tell_the_page_whether_to_retry() -> None:
    store = UnreliableStore()
    browser = AsyncClient(transport=ASGITransport(example.app), base_url="http://test")
    async with ActorTestCluster([example.Chat], store=store) as cluster, browser:
        example.app.state.host = cluster.hosts["host-1"]
        url = f"/chats/{uuid4()}/exchanges/{uuid4()}"
        assert (await browser.post(f"{url}/stop")).status_code == 404
        assert (await browser.put(url, json="?" * 10_001)).status_code == 422
        assert (await browser.put(url, json=" \n\u00a0")).status_code == 422
        assert (await browser.get("/chats/abc/")).status_code == 404
        store.outage = "refuses"
        assert (await browser.put(url, json="why?")).status_code == 503
        store.outage = ""
        assert (await browser.put(url, json="why?")).status_code == 204
        assert (await browser.post(f"{url}/stop")).status_code == 204


async def wait_for_more(answer: Locator, seen: str) -> str:
    """Wait until the page shows more of an answer than `seen`, and return what it shows."""

    async def has_grown() -> bool:
        return len(await answer.text_content() or "") > len(seen)

    await wait_until(has_grown, what="the answer grows")
    shown = await answer.text_content() or ""
    assert shown.startswith(seen)
    return shown


@pytest.mark.slow
@pytest.mark.process
async def test_the_page_survives_a_reload_a_killed_worker_and_a_deploy(tmp_path: Path) -> None:
    long_question = " ".join(map(str, range(2_000)))  # the model repeats it, which takes minutes
    timeout_ms = DEADLINE_S * 1000

    async with (
        Cluster(1) as cluster,
        serve_example("chat", cluster.addresses[0], tmp_path) as server,
        Router(cluster=cluster.addresses[0]) as router,
        open_page(server.url, requests_may_fail=True, **PHONE) as page,
    ):
        answers = page.locator(".answer")
        await page.get_by_label("Question").fill("  ")
        await page.get_by_role("button", name="Ask").click()
        await page.get_by_text("Type a question first.").wait_for()
        for question in (long_question, "Is <b>this</b> next?"):
            await page.get_by_label("Question").fill(question)
            await page.get_by_role("button", name="Ask").click()
            await expect(page.get_by_label("Question")).to_have_value("", timeout=timeout_ms)
        seen = await wait_for_more(answers.first, "")

        await page.reload()
        seen = await wait_for_more(answers.first, seen)

        kill_owner(router, "Chat", page.url.split("/")[-2])
        seen = await wait_for_more(answers.first, await answers.first.text_content() or "")
        await server.wait_for_workers(3)

        await server.deploy()
        seen = await wait_for_more(answers.first, await answers.first.text_content() or "")

        await page.get_by_role("button", name="Stop").first.click()
        await expect(page.get_by_role("button", name="Stop")).to_have_count(0, timeout=timeout_ms)
        stopped, second = await answers.all_text_contents()
        assert stopped.startswith(seen)
        assert f"You asked: {long_question}".startswith(stopped), "no word is missing or repeated"
        assert second.startswith("You asked: Is <b>this</b> next? I am")
        assert second.endswith("my workers. ")

        await page.reload()
        await expect(answers).to_have_text([stopped, second], timeout=timeout_ms)
        assert await find_readability_problems(page) == []

        os.killpg(server.process.pid, signal.SIGSTOP)
        await page.get_by_label("Question").fill("Are you there?")
        async with page.expect_event("requestfailed", lambda request: request.method == "PUT"):
            await page.get_by_role("button", name="Ask").click()
        await page.get_by_text("Reconnecting").wait_for()
        os.killpg(server.process.pid, signal.SIGCONT)
        await page.get_by_text("You asked: Are you there?").wait_for()
        await expect(answers).to_have_count(3)

        async def delay(route: Route) -> None:
            late.append(route.request)
            await page.evaluate("{ const now = performance.now() + 60_000; performance.now = () => now; }")
            await route.abort()

        # The page gives up on requests that arrive later, as they do at workers that were frozen for longer.
        late: list[Request] = []
        await page.route("**/exchanges/**", delay)
        for _ in range(2):
            await page.get_by_label("Question").fill("Still there?")
            await page.get_by_role("button", name="Ask").click()
            await page.get_by_text("Please try again").wait_for()
        await page.screenshot(path=tmp_path / "unconfirmed.png")
        for request in late:
            assert (await page.request.fetch(request)).ok
        await page.get_by_text("Still there?", exact=True).wait_for()
        await expect(page.get_by_role("alert", include_hidden=True)).to_be_empty()
        await expect(page.get_by_label("Question")).to_have_value("")
        assert len({request.url for request in late}) == 1, "a question that is typed again counts once"
        await page.screenshot(path=tmp_path / "confirmed.png")


@pytest.mark.slow
@pytest.mark.process
async def test_sigterm_stops_web_server_during_join(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with run_uvicorn("chat", "127.0.0.1:1", tmp_path, "--port=0") as server:
        await wait_until(lambda: "cannot register with the placement service" in log.read_text(), what="it joins")
        server.terminate()
        await wait_until(lambda: server.poll() is not None, what="it exits")
        assert "Application startup failed. Exiting." in log.read_text()
