"""Runs one case against a new process of the program, and plays its callers."""

import asyncio
import itertools
import os
import re
import signal
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from enum import StrEnum
from math import inf
from pathlib import Path
from subprocess import PIPE
from time import monotonic
from typing import Any

import msgspec
from attrs import Factory, define, frozen
from google.protobuf.message import DecodeError, Message
from google.protobuf.text_format import MessageToString

from callboard.core.state.slot_records import slot_of
from callboard.protos.generated import actors_pb2 as pb
from callboard.protos.generated.host_pb2 import Settings
from callboard.transport import Code, ConnectFailure, ServerLimits, StatusError, StreamCall
from callboard.transport.grpc_transport import GrpcTransport
from harness.cluster.processes import HOST, PortLease
from harness.hostcheck.leader import NAMESPACE, Leader
from harness.hostcheck.safety import DRIFT, ROUNDING_S, Result, Violation, forbid

ACTORS = "/callboard.actors.v1.Actors/"
OBSERVER = 15
"""The slot whose actor tells which turns are running."""
FOREVER_MS = 300_000
"""Longer than any case."""
POLL_S, PING_S = 0.025, 0.25
PATIENCE = 32
"""How many pings a host may answer before it does what a case waits for: at least 8 s."""
LAG_MAX_S = 1.0
"""A longer delay can make a correct host miss a step, or hide a bug. Only violations count after it."""
MESSAGE_BYTES = 3 << 20
Script = Callable[["Trial", Leader], Awaitable[None]]


class Verdict(StrEnum):
    """The outcome of a case."""

    PASSED = "passed"
    FAILED = "FAILED"
    INCONCLUSIVE = "inconclusive"
    ERROR = "ERROR"


class Ended(Exception):
    """Ends a case without a violation. The arguments are the verdict and its reason."""


def expect(condition: object, what: str) -> None:
    """Fail the case unless the condition holds or the machine was slow."""
    if not condition:
        raise Ended(Verdict.FAILED, f"expected {what}")


@frozen
class Case:
    """A script, with the rule and the TLA+ action (MODULE.ACTION) that it tests."""

    name: str
    rule: str
    action: str
    settings: Settings
    script: Script


@frozen
class Report:
    """A case's verdict, with the messages and the end of the program's output."""

    verdict: Verdict
    reason: str
    exchange: list[tuple[float, str, str]]
    output: str


@define
class Stream:
    """One `Exchange` stream. `status` is set once it has ended."""

    grpc: StreamCall
    calls: dict[int, Call] = Factory(dict)
    messages: deque[pb.HostMessage] = Factory(lambda: deque(maxlen=100))
    status: Code | None = None
    last_call: int | None = None

    def check_last_call(self) -> None:
        """Raise Violation if a call above `last_call` has run. Its caller would have retried it elsewhere."""
        if self.last_call is not None:
            ran = [number for number, call in self.calls.items() if number > self.last_call and call.result]
            forbid(ran, f"a call ran although its number is above `last_call` {self.last_call}")


@define
class Call:
    """One call, with the earliest times at which its turn can begin and return."""

    stream: Stream
    actor: str
    slot: int
    begins_s: float
    ends_s: float
    method: str
    result: Result | None = None
    answer: tuple[int, bytes] | None = None
    """Instead of `result`, for a call to `add`."""
    failure: pb.Failure | None = None

    @property
    def outcome(self) -> str:
        """How the call ended: "a result", the kind of its failure, or "no reply". Empty until then."""
        if self.failure is not None:
            return pb.Failure.Kind.Name(self.failure.kind)
        return "a result" if self.result or self.answer else "no reply" if self.stream.status else ""


class Trial:
    """One run of a case. `timeout_s` limits how long the program may take to start, or fail to respond."""

    def __init__(self, case: Case, command: Sequence[str], timeout_s: int = 30) -> None:
        self._case, self._command, self._timeout_s = case, command, timeout_s
        self._exchange = deque[tuple[float, str, str]](maxlen=2000)
        self._errors = asyncio.Queue[Exception]()
        self._tasks: list[asyncio.Task[None]] = []
        self._output, self._pings, self._lag_s = b"", 0, 0.0
        self._began_s, self._pinged_s, self._resumed_s = monotonic(), inf, 0.0
        self.leader = Leader(case.settings, self._log, self._errors.put_nowait)
        self.may_exit = False

    async def run(self) -> Report:
        """Run the case, and kill the program."""
        async with AsyncExitStack() as stack:
            await self._start(stack)
            for work in (self._play(), self._watch_exit(), self._watch_lag()):
                self._spawn(work)
            verdict, reason = self._judge(await self._errors.get())
            exchange = list(self._exchange)
        return Report(verdict, reason, exchange, self._output.decode(errors="replace"))

    def _judge(self, error: Exception) -> tuple[Verdict, str]:
        if isinstance(error, DecodeError | ValueError):
            return Verdict.ERROR, f"the program sent an invalid message: {error}"
        # Some cases assume that their long leases and timeouts do not expire.
        if monotonic() - self._began_s > FOREVER_MS / 1000:
            return Verdict.INCONCLUSIVE, f"the case took more than {FOREVER_MS // 1000} s"
        if isinstance(error, Violation):
            return Verdict.FAILED, f"violation: {error}"
        if not isinstance(error, Ended):
            raise error
        verdict, reason = error.args
        if verdict is not Verdict.ERROR and (lag_s := self._measure_lag()) > LAG_MAX_S:
            return Verdict.INCONCLUSIVE, f"a ping or the first renewal took {lag_s:.1f} s; {reason}"
        return verdict, reason

    async def _start(self, stack: AsyncExitStack) -> None:
        lease = PortLease(5)
        stack.callback(lease.release)
        listen, self.unlisted_replica, *self.replicas = (f"{HOST}:{port}" for port in lease.ports)
        for port in lease.ports[1:]:
            services = [self.leader.build_service(f"{HOST}:{port}")]
            server = GrpcTransport.bind(HOST, port, services, ServerLimits(MESSAGE_BYTES), flag="replica")
            stack.push_async_callback(server.stop, 0)
            await server.start()
        self._channel = GrpcTransport.dial(listen, message_bytes=MESSAGE_BYTES)
        stack.push_async_callback(self._channel.close)
        env = {name: value for name, value in os.environ.items() if not name.startswith("CALLBOARD_")}
        env.update(CALLBOARD_ADDRESS=",".join(self.replicas), CALLBOARD_LISTEN=listen, CALLBOARD_NAMESPACE=NAMESPACE)
        command = (sys.executable, str(Path(__file__).with_name("reaper.py")), *self._command)
        self._reaper = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=env, start_new_session=True
        )
        stack.push_async_callback(self._stop, asyncio.ensure_future(self._read_output()))

    async def _stop(self, reading: asyncio.Task[None]) -> None:
        assert self._reaper.stdin is not None
        self._reaper.stdin.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, reading, self._reaper.wait(), return_exceptions=True)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        def report(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and isinstance(error := task.exception(), Exception):
                self._errors.put_nowait(error)

        self._tasks.append(asyncio.ensure_future(work))
        self._tasks[-1].add_done_callback(report)

    def _log(self, sender: str, message: Message | str) -> None:
        if isinstance(text := message, Message):
            text = MessageToString(text, as_utf8=True, as_one_line=True, use_short_repeated_primitives=True)
        # Shorten long columns, and omit digests and the fields that no case reads.
        text = re.sub(r"(\[(\d+, ){8})[\d, ]+", r"\1...", text)
        text = re.sub(r' (health|load) \{.*(?= \}$)| \w*digest: "(\\.|[^"\\])*"', "", text)
        self._exchange.append((monotonic() - self._began_s, sender, text[:500]))

    async def _play(self) -> None:
        await self._case.script(self, self.leader)
        raise Ended(Verdict.PASSED, "no rule was broken")

    async def _read_output(self) -> None:
        assert self._reaper.stderr is not None
        while chunk := await self._reaper.stderr.read(1 << 20):
            self._output = (self._output + chunk)[-2000:]
            await asyncio.sleep(POLL_S)  # endless output must not use up the CPU

    async def _watch_exit(self) -> None:
        assert self._reaper.stdout is not None
        how = (await self._reaper.stdout.readline()).decode(errors="replace").strip()
        if not self.may_exit:
            raise Ended(Verdict.ERROR, f"the program {how or 'could not be run'}")

    async def _watch_lag(self) -> None:
        """Ping the host. Waits count steps rather than time, so that a pause of the runner does not use them up."""
        for _ in range(int(self._timeout_s / PING_S)):
            await asyncio.sleep(PING_S)
            if self.leader.dialed:
                break
        else:
            raise Ended(Verdict.ERROR, f"the program sent no hello to CALLBOARD_ADDRESS within {self._timeout_s} s")
        missed = 0
        while missed < self._timeout_s:
            self._lag_s, self._pinged_s = self._measure_lag(), monotonic()
            if await self.ping() is Code.DEADLINE_EXCEEDED:
                missed += 1
            else:
                missed, self._pings = 0, self._pings + 1
            await asyncio.sleep(PING_S)
        raise Ended(Verdict.ERROR, f"the program hangs: Actors.Ping did not respond for {self._timeout_s} s")

    def _measure_lag(self) -> float:
        # A host may answer pings promptly, and still be slow to read or write its session.
        session_s = min(self.leader.host.arrived_s.values(), default=0) - self.leader.joined_s
        return max(self._lag_s, session_s, monotonic() - max(self._pinged_s, self._resumed_s))

    # -- steps of a case ---------------------------------------------------------------------------------

    def excuse_lag(self, for_s: float) -> None:
        """Do not blame the machine for a stall that the case is about to cause."""
        self._lag_s, self._resumed_s = self._measure_lag(), monotonic() + for_s

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to all of the program's processes."""
        assert self._reaper.stdin is not None
        self._log("runner", number.name)
        self.excuse_lag(inf if number is signal.SIGSTOP else 0)
        self.may_exit |= number is signal.SIGTERM
        self._reaper.stdin.write(bytes([number]))

    async def until(self, condition: Callable[[], object], what: str) -> None:
        """Wait for something that the host must do."""
        limit = self._pings + PATIENCE
        while not condition():
            expect(self._pings < limit, f"{what} within {PATIENCE * PING_S:g} s")
            await asyncio.sleep(POLL_S)

    async def renewals(self, count: int = 1) -> None:
        """Wait for further renewals."""
        host, total = self.leader.host, len(self.leader.host.renewals) + count
        await self.until(lambda: len(host.renewals) >= total, f"{count} more renewal(s)")

    async def join(self, *slots: int) -> None:
        """Wait until the host holds these slots and serves the observer's."""
        leader = self.leader
        await self.until(lambda: leader.host.renewals and not leader.host.is_removed, "a new incarnation's renewal")
        leader.grant(*slots, OBSERVER)
        leader.reply()
        await self.until(lambda: leader.host.held.keys() >= {*slots, OBSERVER}, "a report of the granted slots")
        await self.serves(OBSERVER)
        if len(leader.incarnations) == 1:  # a new process may be slow to warm up
            self._lag_s, self._resumed_s = 0, monotonic()

    async def install(self, *slots: int, **owner: int) -> None:
        """Move slots, and wait until the host reports that table. It has then handled all earlier messages."""
        host, session, delta = self.leader.host, self.leader.session, self.leader.commit(*slots, **owner)
        self.leader.send(table=delta)
        what = f"a report of table {delta.to_version}"
        await self.until(lambda: host.renewals[-1].version >= delta.to_version or host.is_removed, what)
        if session is not self.leader.session:
            raise Ended(Verdict.INCONCLUSIVE, "the host reconnected, and may have missed a message")

    def _identify(self, changes: dict[str, str]) -> dict[str, Any]:
        leader = self.leader
        return {"cluster_id": leader.cluster_id, "namespace": NAMESPACE, "host": leader.host.hello.name} | changes

    async def ping(self, **changes: str) -> Code:
        """Return the status of a ping."""
        request = pb.PingRequest(**self._identify(changes))
        try:
            await self._channel.unary(ACTORS + "Ping", request.SerializeToString(), timeout_ms=1000)
        except StatusError as error:
            return Code.DEADLINE_EXCEEDED if error.failure is ConnectFailure.TIMEOUT else error.code
        return Code.OK

    async def open(self, **changes: str) -> Stream:
        """Open a call stream, and wait until the host accepts or ends it."""
        stream = Stream(self._channel.stream(ACTORS + "Exchange"))
        self._spawn(self._read_replies(stream, changes))
        await self.until(lambda: stream.messages or stream.status, "a response on a new call stream")
        return stream

    async def write(self, stream: Stream, **fields: Any) -> None:
        """Send a CallerMessage."""
        message = pb.CallerMessage(**fields)
        if message.given_up:
            self._log("caller", message)
        with suppress(StatusError):  # the reader reports it
            await stream.grpc.write(message.SerializeToString())

    async def _read_replies(self, stream: Stream, changes: dict[str, str]) -> None:
        try:
            await self.write(stream, payload_bytes_max=1 << 20, **self._identify(changes))
            while (payload := await stream.grpc.read()) is not None:
                stream.messages.append(message := pb.HostMessage.FromString(payload))
                for reply in map(pb.InvokeReply.FromString, message.replies):
                    if call := stream.calls.get(reply.number):
                        self._on_reply(call, reply)
                if message.HasField("last_call"):
                    stream.last_call = message.last_call
                    self._log("host", f"last_call: {message.last_call}")
                stream.check_last_call()
            stream.status = Code.OK
        except StatusError as error:
            stream.status = error.code
            if error.code is not Code.CANCELLED:
                self._log("host", f"a call stream ends with {error}")
        finally:
            stream.grpc.close()

    def _on_reply(self, call: Call, reply: pb.InvokeReply) -> None:
        if reply.HasField("failure"):
            call.failure = reply.failure
            self._log("host", f"{call.actor}: {call.outcome} {reply.failure.text}")
            return
        try:
            if call.method == "add":
                call.answer = msgspec.msgpack.decode(reply.result, type=tuple[int, bytes])
                self._log("host", f"{call.actor}: {call.answer}")
                return
            call.result = result = msgspec.msgpack.decode(reply.result, type=Result, strict=False)
        except msgspec.DecodeError as error:
            raise ValueError(f"the result of `{call.method}`, {reply.result[:60]!r}: {error}") from None
        self._log("host", f"{call.actor}: {result}")
        hosts = (each for each in self.leader.incarnations.values() if (call.slot, result.fence) in each.grants)
        next(hosts, self.leader.host).check_result(call.actor, call.slot, result, call.begins_s, call.ends_s)

    def actor(self, slot: int, name: str = "a") -> str:
        """Return the ID of an actor in this slot."""
        ids = (f"slot{slot}-{name}{i}" for i in itertools.count())
        actor_type, slot_bits = self.leader.actor_type, self.leader.view.slot_bits
        return next(each for each in ids if slot_of(actor_type, each, slot_bits) == slot)

    async def call(
        self, slot: int, ms: int = 0, *, name: str = "a", mode: str = "plain", on: Stream | None = None, **extra: Any
    ) -> Call:
        """Call `sleep`, by default on a new stream. `extra` sets fields of the request; `arguments` is not encoded."""
        stream, actor = on or await self.open(), self.actor(slot, name)
        method, arguments = extra.pop("method", "sleep"), extra.pop("arguments", {"ms": ms, "mode": mode})
        number, now_s = len(stream.calls) + 1, monotonic()
        ends_s = now_s + max(0, ms / 1000 * (1 - DRIFT) - ROUNDING_S)
        stream.calls[number] = Call(stream, actor, slot, now_s, ends_s, method)
        fields: dict[str, Any] = {"actor_type": self.leader.actor_type, "method": method, "timeout_ms": 2 * FOREVER_MS}
        fields |= extra
        shown = ", ".join(f"{parameter}={value!r}" for parameter, value in arguments.items())
        self._log("caller", f"{actor}: {method}({shown}) {extra or ''}")
        request = pb.InvokeRequest(actor_id=actor, number=number, arguments=msgspec.msgpack.encode(arguments), **fields)
        await self.write(stream, calls=[request.SerializeToString()])
        return stream.calls[number]

    async def ends(self, call: Call, *outcomes: str) -> None:
        """Wait for a call to end, in one of these ways if any are given."""
        await self.until(lambda: call.outcome, f"a reply from {call.actor}")
        if outcomes and call.outcome not in outcomes:
            verdict = Verdict.INCONCLUSIVE if call.outcome == "BUSY" else Verdict.FAILED
            raise Ended(verdict, f"expected {' or '.join(outcomes)} from {call.actor}, but got {call.outcome}")

    async def rejects(self, *slots: int, name: str = "a", kind: str = "NOT_SERVED") -> None:
        """Expect a call to each of these slots to fail."""
        for call in [await self.call(slot, name=name) for slot in slots]:
            await self.ends(call, kind)

    async def serves(
        self, slot: int, name: str = "a", until: Callable[[Result], object] = bool, what: str = ""
    ) -> None:
        """Call an actor repeatedly, until it returns a result that satisfies the condition."""
        limit = self._pings + PATIENCE
        while True:
            await self.ends(call := await self.call(slot, name=name))
            call.stream.grpc.close()
            if call.result and until(call.result):
                return
            expect(self._pings < limit, what if call.result else f"a result from {call.actor}, but got {call.outcome}")
            await asyncio.sleep(PING_S)

    async def begin(self, slot: int, ms: int = FOREVER_MS, **options: Any) -> Call:
        """Start a turn, and wait until it is running."""
        call = await self.call(slot, ms, **options)
        what = f"{call.actor} in `running`"
        await self.serves(OBSERVER, until=lambda result: call.actor in result.running or call.outcome, what=what)
        if call.outcome:
            raise Ended(Verdict.INCONCLUSIVE, f"{call.actor} ended with {call.outcome} before it appeared in `running`")
        return call

    async def cancels(self, call: Call, when: str) -> None:
        """Wait until a turn is no longer running."""
        what = f"the turn of {call.actor} to be cancelled {when}"
        await self.serves(OBSERVER, until=lambda result: call.actor not in result.running, what=what)
