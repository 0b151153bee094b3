"""A web service whose conversations are actors. Any of its processes answers any request.

callboard dev
uvicorn web:app --port 8001        # and the same with --port 8002, or once with --workers 3
curl -d 'why is the sky blue?' localhost:8001/conversations/alice
curl localhost:8002/conversations/alice
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

from callboard.host import Actor, BadCallError, CallError, Host, HostSettings, method

WORD_MS = 60_000
"""The longest wait for a word of an answer."""
ANSWER_MS = 600_000
"""A process that ends waits so long for the answers of its conversations."""
WORD_SECONDS = float(os.environ.get("WORD_SECONDS", "0.02"))


async def model(question: str) -> AsyncIterator[str]:
    """Stands for a language model, which may take minutes."""
    for word in f"You want to know: {question}".split():
        await asyncio.sleep(WORD_SECONDS)
        yield f"{word} "


class Conversation(Actor):
    """One conversation, with all questions and answers. It answers one question after the other."""

    async def on_activate(self) -> None:
        """Load what was said."""
        self.said: list[str] = json.loads(await self.context.load() or b"[]")
        self.stopped = False

    @method
    async def ask(self, question: str) -> AsyncIterator[str]:
        """Answer word by word. What was answered is kept, also if the reader leaves or somebody calls `stop`."""
        self.stopped, answer = False, ""
        try:
            async for word in model(question):
                if self.stopped:
                    break
                answer += word
                yield word
        finally:
            self.said = [*self.said, question, answer]
            await asyncio.shield(self.context.save(json.dumps(self.said).encode()))  # the reader may leave meanwhile

    @method(interleave=True)
    async def stop(self) -> None:
        """End the present answer."""
        self.stopped = True

    @method(interleave=True)
    async def history(self) -> list[str]:
        """Questions and answers in turn, without the present one."""
        return self.said


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    """Each process of the web service also runs a share of the conversations."""
    async with Host(
        listen="127.0.0.1:0",  # any free port, which is also in the host's name: each worker has its own
        namespace="conversations",  # beside other applications, which have stores of their own
        actors=[Conversation],
        settings=HostSettings(leave_timeout_ms=ANSWER_MS),
    ) as host:
        app.state.client = host.client
        yield


def conversation(connection: Request | WebSocket) -> Conversation:
    """The conversation that a request is about, wherever it is."""
    actor: Conversation = connection.app.state.client.actor(
        Conversation, connection.path_params["name"], timeout_ms=WORD_MS
    )
    return actor


async def ask(request: Request) -> Response:
    """Stream the answer. If the browser leaves, the actor stops answering."""
    words = conversation(request).ask((await request.body()).decode())
    first = await anext(words, "")  # an error until here still gets a status of its own

    async def answer() -> AsyncIterator[str]:
        yield first
        async for word in words:
            yield word

    return StreamingResponse(answer(), media_type="text/plain")


async def stop(request: Request) -> Response:
    """End the present answer."""
    await conversation(request).stop()
    return Response(status_code=204)


async def history(request: Request) -> Response:
    """All questions and answers."""
    return JSONResponse(await conversation(request).history())


async def talk(socket: WebSocket) -> None:
    """Each message is a question. Its answer comes word by word, and ends with an empty message."""
    await socket.accept()
    try:
        while True:
            async for word in conversation(socket).ask(await socket.receive_text()):
                await socket.send_text(word)
            await socket.send_text("")
    except WebSocketDisconnect:
        pass
    except CallError as error:  # 1013 tells the browser to try again later
        await socket.close(1013 if error.definite and not isinstance(error, BadCallError) else 1011)


async def not_answered(_request: Request, error: Exception) -> Response:
    """503 tells the browser that nothing happened, so that it may ask again; 400, that the request does not fit."""
    assert isinstance(error, CallError)
    status = 400 if isinstance(error, BadCallError) else 503 if error.definite else 500
    return Response(str(error), status_code=status)


app = Starlette(
    routes=[
        Route("/conversations/{name}", ask, methods=["POST"]),
        Route("/conversations/{name}", history),
        Route("/conversations/{name}/stop", stop, methods=["POST"]),
        WebSocketRoute("/conversations/{name}/talk", talk),
    ],
    exception_handlers={CallError: not_answered},
    lifespan=lifespan,
)
