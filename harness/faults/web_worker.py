"""The ASGI application in each `WebServer` worker: runs a workload host and calls actors through its client."""

import argparse
import asyncio
import json
import os
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from callboard.cli.dependent import exit_with_parent
from callboard.host import CallError
from callboard.host.common.invocation import encode_failure
from harness.faults.web_servers import OPTIONS, SERVER_PID
from harness.faults.workload_host import Journal, make_host


@asynccontextmanager
async def lifespan(_app: Starlette) -> AsyncIterator[None]:
    """Run a host for as long as the worker runs."""
    exit_with_parent(int(os.environ[SERVER_PID]))
    options = argparse.Namespace(**json.loads(os.environ[OPTIONS]), listen="127.0.0.1:0", dial="")
    options.name += f"-{os.getpid()}"
    Path(options.workers, str(os.getpid())).touch()  # noqa: ASYNC240
    with ExitStack() as broken:
        if options.bug:
            # Imports all of callboard, so only runs with a seeded bug pay for it.
            from harness.seeded_bugs import BUGS, inject_bug

            broken.enter_context(inject_bug(BUGS[options.bug]))
        async with make_host(options):
            Journal.host.trace_placement()
            yield


async def call(request: Request) -> Response:
    """Call a method of some actors with the same arguments, and return this worker's name and the results."""
    asked = await request.json()
    actors = [Journal.host.client.actor(Journal, each, timeout_ms=asked["timeout_ms"]) for each in asked["ids"]]
    try:
        results = await asyncio.gather(*(getattr(actor, asked["method"])(*asked["arguments"]) for actor in actors))
    except CallError as error:
        return Response(encode_failure(error).SerializeToString(), 503)
    return JSONResponse([Journal.host.name, results])


async def block(request: Request) -> Response:
    """Block the event loop, then respond with the host's name, incarnation and remaining lease."""
    time.sleep(await request.json())  # noqa: ASYNC251
    return JSONResponse([Journal.host.name, Journal.host.incarnation, Journal.host.lease_remaining_ms()])


routes = [Route(f"/{each.__name__}", each, methods=["POST"]) for each in (call, block)]
app = Starlette(routes=routes, lifespan=lifespan)
