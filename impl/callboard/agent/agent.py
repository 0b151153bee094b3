"""`Agent`, which decides whose polls count, and tells routers the owners. It knows nothing of HTTP but its statuses."""

import asyncio
import re
from collections import Counter
from contextlib import suppress
from http import HTTPStatus

from callboard.agent.contract import Poll, Reply, RequestError, format_version
from callboard.agent.session import ABSENT, HOLD_MS, Session
from callboard.agent.settings import AgentSettings
from callboard.core.hosts.lending import NOTHING
from callboard.core.state.shards import find_count_mismatch, find_level_problem
from callboard.core.state.table_view import TableView
from callboard.placement.driver import HostRefusedError
from callboard.placement.watch import TableWatch
from callboard.protos.convert import AGENT_PROTOCOL_VERSION
from callboard.system import System
from callboard.transport.tls import CertificateReloader
from callboard.util.logs import get_logger
from callboard.util.notifier import ChangeNotifier

log = get_logger(__name__)

OWNERS_HOLD_S = 20.0
"""The longest that a request for the owners is held."""
STOPPING = "this agent is stopping"
CONFLICT = "another process holds this agent's shards, or held them within the last lease. Keep polling"
_TOKEN = re.compile(r"([0-9a-f]{16})\.([0-9]{1,18})\.([0-9]{1,18})")


class Agent:
    """Serves one service. Call `start`, then `leave` and `stop`.

    A token is AGENT.CLIENT.REPLY: a random id of this process, a number for the process that polls, and the number of
    the last reply that it has taken. The agent makes up all three, so a client needs no counter and no random source.

    Attributes:
        settings: What the agent joins.
        session: That of the process which holds the shards, if any.
        counts: The numbers of `polls`, and of shards that were `released`, and `unconfirmed`.
        failure: Why the agent can never serve again; empty otherwise.
    """

    def __init__(self, settings: AgentSettings, system: System, certificates: CertificateReloader | None) -> None:
        self.settings = settings
        self.session: Session | None = None
        self.counts = Counter[str]()
        self.failure = ""
        self._system = system
        self._certificates = certificates
        self._id = system.generate_token()
        self._clients = 0
        self._void_clients = 0
        """The tokens of the clients up to this number are void. Otherwise, a late poll of a process that is gone could
        begin a session, and keep the shards from its successor."""
        self._running: asyncio.Task[None] | None = None
        self._is_absent = self._is_stopping = False
        self._failed = asyncio.Event()
        self._tables = ChangeNotifier()
        self._watch = TableWatch(
            settings.namespace,
            settings.cluster,
            certificates,
            system,
            self._on_table,
            may_be_missing=bool(settings.address),
        )

    # -- life cycle --------------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin to watch the namespace. The agent joins it when a service polls."""
        self._watch.start()

    async def failed(self) -> str:
        """Wait until the agent can never serve again, and return the reason with its remedy. Cancel-safe."""
        await self._failed.wait()
        return self.failure

    async def leave(self, reason: str) -> None:
        """Hand off all shards while the service keeps polling, and accept no further session. Idempotent."""
        self._is_stopping = True
        if self.session is not None:
            self.session.end(reason)
        if self._running is not None:
            await asyncio.wait((self._running,))

    def record_death(self) -> None:
        """Note that all descendants of this process are dead. If only they have polled, their shards are free."""
        if self.session is not None:
            self.session.record_death()

    async def stop(self) -> None:
        """Disconnect. Shards that were not handed off move after the lease has expired. Idempotent."""
        self._is_stopping = True
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait((self._running,))
        await self._watch.stop()

    def explain_unhealthy(self) -> str | None:
        """Return why a supervisor should restart the service, or None."""
        is_absent = self._is_absent if self.session is None else self.session.end_reason == ABSENT
        return self.failure or (ABSENT if is_absent else None)

    def explain_unready(self) -> str | None:
        """Return why the service cannot get shards now or, if the agent only routes, why it has no owners."""
        if self._is_stopping:
            return STOPPING
        if not self.settings.address:
            return self._explain_missing_table() if self._watch.view is None else None
        if self.session is None:
            return "no service is polling"
        return self.session.end_reason or self.session.membership.explain_unready()

    # -- the lease ---------------------------------------------------------------------------------------

    # @spec: tla/agent/LentLease.tla::IssueToken
    async def lease(self, poll: Poll, *, is_descendant: bool) -> Reply:
        """Answer a poll.

        Args:
            poll: The poll.
            is_descendant: Whether it has provably come from a descendant of this process.

        Returns:
            The reply, after up to HOLD_MS.

        Raises:
            RequestError: The poll is invalid, or cannot be served now.
        """
        self._check(poll)
        client, seen = self._parse_token(poll.token)
        self.counts["polls"] += 1
        if client <= self._void_clients:
            self._clients += 1
            return Reply(self._format_token(self._clients, 0), NOTHING, left=poll.leaving)
        session = self.session
        is_holder = session is not None and session.client == client
        if seen > (session.lending.replies if session is not None and is_holder else 0):
            raise RequestError(HTTPStatus.BAD_REQUEST, "this agent has not issued `token`: echo that of the last reply")
        if poll.leaving and not is_holder:
            return Reply(poll.token, NOTHING, left=True)
        session = session or self._begin_session(client)
        if session.client != client:
            raise RequestError(HTTPStatus.CONFLICT, CONFLICT)
        session.is_descendant &= is_descendant
        number, offer, valid_ms = await session.answer(poll, seen)
        return Reply(self._format_token(client, number), offer, valid_ms, left=poll.leaving and session.is_over)

    def _check(self, poll: Poll) -> None:
        if not self.settings.address:
            raise RequestError(HTTPStatus.NOT_FOUND, "this agent only routes, because it has no --advertise")
        for field, shards in (("holding", poll.holding), ("cpu_ms", poll.cpu_ms or ())):
            if (highest := max(shards, default=0)) >= self.settings.shards:
                text = (
                    f"`{field}` has shard {highest}, but the shards are numbered from 0 to {self.settings.shards - 1}"
                )
                raise RequestError(HTTPStatus.BAD_REQUEST, text)

    def _parse_token(self, token: str) -> tuple[int, int]:
        """Return the client's and the reply's number. Both are 0 for a first poll, and one for an earlier agent."""
        found = _TOKEN.fullmatch(token)
        if not token or (found is not None and found[1] != self._id):
            return 0, 0
        if found is None or int(found[2]) > self._clients:
            text = '`token` is not from an agent: send "" in the first poll, and then that of the last reply'
            raise RequestError(HTTPStatus.BAD_REQUEST, text)
        return int(found[2]), int(found[3])

    def _format_token(self, client: int, reply: int) -> str:
        return f"{self._id}.{client}.{reply}"

    def _begin_session(self, client: int) -> Session:
        if self._is_stopping:
            raise RequestError(HTTPStatus.SERVICE_UNAVAILABLE, self.failure or STOPPING)
        self.session = Session(client, self.settings, self._system, self._certificates, self.counts)
        self._running = asyncio.ensure_future(self._run(self.session))
        return self.session

    # @spec: tla/agent/LentLease.tla::EndSession
    async def _run(self, session: Session) -> None:
        try:
            await session.run()
        except HostRefusedError as error:
            # Replicas of earlier releases know no shards, and can only reject the version of an agent's hello.
            is_too_old = f"protocol_version {AGENT_PROTOCOL_VERSION} is not supported" in str(error)
            self._fail((find_level_problem(0) if is_too_old else None) or str(error))
        except Exception as error:  # noqa: BLE001  # otherwise the agent would look healthy, and never serve
            log.error("internal error in callboard", traceback_of=error)
            self._fail(f"internal error in callboard: {error!r}")
        finally:
            self.session, self._void_clients, self._is_absent = None, self._clients, session.end_reason == ABSENT

    def _fail(self, reason: str) -> None:
        self.failure, self._is_stopping = self.failure or reason, True
        self._failed.set()

    # -- the owners --------------------------------------------------------------------------------------

    async def await_owners(self, after: str) -> TableView:
        """Return the newest table, as soon as its version is not `after`, or else after OWNERS_HOLD_S.

        Raises:
            RequestError: The agent has no table.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(OWNERS_HOLD_S):
                while self._watch.view is not None and format_version(self._watch.view) == after:
                    await self._tables.wait()
        if self._watch.view is None:
            await self._tables.wait(HOLD_MS / 1000)
        if self._watch.view is None:
            raise RequestError(HTTPStatus.SERVICE_UNAVAILABLE, self._explain_missing_table())
        return self._watch.view

    def _explain_missing_table(self) -> str:
        return f"this agent has no placement table yet: {self._watch.last_error}"

    def _on_table(self, view: TableView, _leave_ms: int) -> None:
        # The leader checks a member's count when it joins. This check does not wait for a service, and covers routers.
        settings = self.settings
        if self._running is None and (problem := find_count_mismatch(settings.namespace, view.shards, settings.shards)):
            self._fail(problem)
        self._tables.notify()
