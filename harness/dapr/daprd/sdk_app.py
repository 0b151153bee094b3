"""An application on Dapr's Python SDK: an actor with state and a reminder, and a workflow. Argument: its port."""

import sys
from collections.abc import AsyncIterator, Generator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import cache
from typing import Any, override

import uvicorn
from dapr.actor import Actor, ActorId, ActorInterface, ActorProxy, Remindable, actormethod
from dapr.ext.fastapi import DaprActor
from dapr.ext.workflow import DaprWorkflowClient, DaprWorkflowContext, WorkflowActivityContext, WorkflowRuntime
from fastapi import FastAPI

PERIOD = timedelta(seconds=1)


class CounterInterface(ActorInterface):
    """The methods that Dapr exposes."""

    @actormethod(name="add")  # type: ignore[untyped-decorator]
    async def add(self) -> dict[str, int]:
        """Count a call, and return the numbers of calls and reminders. The first call sets the reminder."""
        raise NotImplementedError


class Counter(Actor, CounterInterface, Remindable):
    """Counts its calls and reminders in the state store."""

    @override
    async def add(self) -> dict[str, int]:
        calls = await self._increase("calls", 1)
        if calls == 1:
            await self.register_reminder("tick", b"", PERIOD, PERIOD)
        return {"calls": calls, "reminders": await self._increase("reminders", 0)}

    @override
    async def receive_reminder(self, *_arguments: Any, **_options: Any) -> None:
        await self._increase("reminders", 1)

    async def _increase(self, name: str, amount: int) -> int:
        _, stored = await self._state_manager.try_get_state(name)
        count: int = (stored or 0) + amount
        await self._state_manager.set_state(name, count)
        return count


@asynccontextmanager
async def _register_actor(_app: FastAPI) -> AsyncIterator[None]:
    await actors.register_actor(Counter)
    yield


app = FastAPI(lifespan=_register_actor)
actors = DaprActor(app)
workers: list[WorkflowRuntime] = []
get_client = cache(DaprWorkflowClient)


@app.post("/counters/{actor}")
async def add(actor: str) -> Any:
    """Call an actor through the sidecar."""
    return await ActorProxy.create("Counter", ActorId(actor), CounterInterface).add()


@app.put("/worker")
def start_worker() -> None:
    """Connect a workflow worker unless one runs. This makes the sidecar host the actor types of workflows."""
    if workers:
        return

    # The SDK registers each function object only once, so each worker needs its own.
    def double(_context: WorkflowActivityContext, number: int) -> int:
        return 2 * number

    def quadruple(context: DaprWorkflowContext, number: int) -> Generator[Any, int, int]:
        doubled = yield context.call_activity(double, input=number)
        yield context.create_timer(PERIOD)
        return (yield context.call_activity(double, input=doubled))

    worker = WorkflowRuntime()
    worker.register_workflow(quadruple)
    worker.register_activity(double)
    worker.start()
    workers.append(worker)


@app.delete("/worker")
def stop_worker() -> None:
    """Disconnect the workflow worker."""
    workers.pop().shutdown()


@app.post("/workflows/{number}")
def start_workflow(number: int) -> None:
    """Start a workflow that multiplies `number` by four."""
    get_client().schedule_new_workflow("quadruple", input=number, instance_id=str(number))


@app.get("/workflows/{number}")
def read_workflow(number: int) -> Any:
    """Return a workflow's status and output, or None if it does not exist."""
    state = get_client().get_workflow_state(str(number))
    return state and [state.runtime_status.name, state.serialized_output]


if __name__ == "__main__":
    uvicorn.run(app, host="127.0.0.1", port=int(sys.argv[1]), log_level="warning")
