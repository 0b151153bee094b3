"""A web service whose conversations are actors. Any worker can serve any request.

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
"""Timeout for each word of an answer."""
ANSWER_MS = 600_000
"""How long shutdown waits for answers in progress."""
WORD_SECONDS = float(os.environ.get("WORD_SECONDS", "0.02"))


async def model(question: str) -> AsyncIterator[str]:
    """Simulate a language model, which may take minutes."""
    for word in f"You want to know: {question}".split():
        await asyncio.sleep(WORD_SECONDS)
        yield f"{word} "


class Conversation(Actor):
    """A conversation and its history. It handles one question at a time."""

    async def on_activate(self) -> None:
        """Load the history."""
        self.said: list[str] = json.loads(await self.context.load_bytes() or b"[]")
        self.stopped = False

    @method
    async def ask(self, question: str) -> AsyncIterator[str]:
        """Stream an answer. A partial answer is saved too, if the reader disconnects or `stop` is called."""
        self.stopped, answer = False, ""
        try:
            async for word in model(question):
                if self.stopped:
                    break
                answer += word
                yield word
        finally:
            self.said = [*self.said, question, answer]
            # The reader may leave meanwhile.
            await asyncio.shield(self.context.save_bytes(json.dumps(self.said).encode()))

    @method(interleave=True)
    async def stop(self) -> None:
        """Interrupt the current answer."""
        self.stopped = True

    @method(interleave=True)
    async def history(self) -> list[str]:
        """Return alternating questions and answers, excluding the one in progress."""
        return self.said


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    """Run a host in each worker, so that the workers share the conversations."""
    async with Host(
        namespace="conversations",  # separate from other applications and their stores
        actors=[Conversation],
        settings=HostSettings(leave_timeout_ms=ANSWER_MS),
    ) as host:
        app.state.client = host.client
        yield


def conversation(connection: Request | WebSocket) -> Conversation:
    """Return a reference to the conversation named in the URL."""
    actor: Conversation = connection.app.state.client.actor(
        Conversation, connection.path_params["name"], timeout_ms=WORD_MS
    )
    return actor


async def ask(request: Request) -> Response:
    """Stream the answer. The actor stops if the browser disconnects."""
    words = conversation(request).ask((await request.body()).decode())
    first = await anext(words, "")  # errors up to this point can still set the HTTP status

    async def answer() -> AsyncIterator[str]:
        yield first
        async for word in words:
            yield word

    return StreamingResponse(answer(), media_type="text/plain")


async def stop(request: Request) -> Response:
    """Interrupt the current answer."""
    await conversation(request).stop()
    return Response(status_code=204)


async def history(request: Request) -> Response:
    """Return all questions and answers."""
    return JSONResponse(await conversation(request).history())


async def talk(socket: WebSocket) -> None:
    """Answer each WebSocket message word by word, ending with an empty message."""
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


async def handle_call_error(_request: Request, error: Exception) -> Response:
    """Map a call error to an HTTP status: 400 for a bad request, 503 if a retry is safe, otherwise 500."""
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
    exception_handlers={CallError: handle_call_error},
    lifespan=lifespan,
)
