"""The agent's HTTP interface: `POST /v1/lease` for the service, and `GET /v1/owners` for routers."""

import asyncio
import errno
import socket
from http import HTTPStatus
from pathlib import Path
from weakref import WeakKeyDictionary

import msgspec
from aiohttp import web

from callboard.agent.agent import Agent
from callboard.agent.contract import OwnersReply, Poll, ReplyEncoder, RequestError
from callboard.agent.peers import Peers
from callboard.transport.gate import Access, Gate
from callboard.transport.http import FailedRequests, Handler, check_name
from callboard.transport.listener import AddressError, bind, connections_accepted_max
from callboard.util.addresses import is_loopback, join_host_port, parse_host_port
from callboard.util.log_throttle import RejectionThrottle
from callboard.util.logs import get_logger

log = get_logger(__name__)

UNIX = "unix:"
POLL_BYTES_MAX = 1 << 20
"""Enough for `holding` and `cpu_ms` of 16,384 shards."""
BODY_TIMEOUT_S = 10.0
IDLE_S = 120.0
"""How long a connection stays open between two requests."""
ROUTERS_MAX = 10_000
"""How many requests for the owners may wait, unless the limit of open files is lower."""
OTHER_USER = (
    "this agent admits only its own user (uid {own}) and root, and {found}. To admit every user of this machine or "
    "pod, start it with --all-users"
)


class AgentServer:
    """Serves an agent on one local address.

    Args:
        agent: The agent.
        all_users: Whether to admit other users of this machine.
        has_command: Whether the agent runs its service, and so needs to know where polls come from.
    """

    def __init__(self, agent: Agent, *, all_users: bool, has_command: bool) -> None:
        self._agent = agent
        self._all_users = all_users
        self._gate = Gate(Access.LOOPBACK if all_users else Access.OWN_USER, other_user=OTHER_USER)
        self._peers = Peers() if has_command else None
        self._admitted = WeakKeyDictionary[asyncio.BaseTransport, bool | None]()
        """The connections that have passed the gate, and whether each is from a descendant, once that is known."""
        self._replies = ReplyEncoder()
        self._owners: OwnersReply | None = None
        self._routers = 0
        self._warnings = RejectionThrottle()
        self._path: Path | None = None
        self._port = 0
        application = web.Application(client_max_size=POLL_BYTES_MAX, middlewares=[self._handle])
        application.add_routes([web.post("/v1/lease", self._lease), web.get("/v1/owners", self._list_owners)])
        self._runner = web.AppRunner(
            application,
            access_log=None,
            logger=FailedRequests(lambda: self._port),
            keepalive_timeout=IDLE_S,
            shutdown_timeout=0.1,
            handler_cancellation=True,
        )

    async def start(self, listen: str) -> str:
        """Listen on unix:PATH or a loopback HOST:PORT.

        Returns:
            The address for $CALLBOARD_AGENT.

        Raises:
            AddressError: The address is invalid, or cannot be bound.
        """
        if listen.startswith(UNIX):
            path = Path(listen.removeprefix(UNIX))
            listeners = [_bind_path(path, 0o666 if self._all_users else 0o600)]
            self._path = path.absolute()  # noqa: ASYNC240  # it accesses no file
            address = f"{UNIX}{self._path}"
        else:
            try:
                host, port = parse_host_port(listen, port_min=0)
            except ValueError as error:
                raise AddressError(f"--listen: {error}. For a Unix socket, write {UNIX}PATH") from None
            if not is_loopback(host):
                text = "a service must run beside its agent, because its lease relies on that"
                raise AddressError(f"--listen: {listen} is neither a loopback address nor {UNIX}PATH: {text}")
            listeners = bind("--listen", host, port)
            self._port = listeners[0].getsockname()[1]
            address = f"http://{join_host_port(host, self._port)}"
        await self._runner.setup()
        for listener in listeners:
            try:
                await web.SockSite(self._runner, listener, backlog=socket.SOMAXCONN).start()
            except OSError as error:  # two processes can bind the same port, as long as neither listens
                raise AddressError(f"--listen: cannot listen on {listen}: {error.strerror}") from None
        return address

    async def stop(self) -> None:
        """Stop listening, and close all connections."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)
        if self._runner.server is not None:
            await self._runner.cleanup()

    @web.middleware
    async def _handle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            await self._admit(request)
            return await handler(request)
        except RequestError as error:
            status, text = int(error.status), str(error)
        except web.HTTPRequestEntityTooLarge as error:
            status, text = error.status, f"the body is larger than {POLL_BYTES_MAX} bytes"
        except (web.HTTPNotFound, web.HTTPMethodNotAllowed) as error:
            status, text = error.status, "this agent serves only POST /v1/lease and GET /v1/owners"
        except web.HTTPClientError as error:
            status, text = error.status, " ".join(str(error.text).split())
        # A client retries after any error, so its author may never see this one.
        if status < HTTPStatus.INTERNAL_SERVER_ERROR and self._is_due(str(status)):
            log.warning("refused a request", status=status, reason=text)
        return web.json_response({"error": text}, status=status)

    def _is_due(self, warning: str) -> bool:
        return self._warnings.is_due(warning, "", asyncio.get_running_loop().time())

    async def _admit(self, request: web.Request) -> None:
        """Refuse web pages, and the clients of other users. The mode of a Unix socket already keeps those out."""
        if "Origin" in request.headers:
            raise RequestError(HTTPStatus.FORBIDDEN, "the request has an Origin header, and web pages are refused")
        if self._port:
            check_name(request, ())
        transport = _get_transport(request)
        if transport not in self._admitted:
            ends = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
            if self._port and (refusal := await self._gate.check(*ends)):
                status = HTTPStatus.SERVICE_UNAVAILABLE if refusal.is_temporary else HTTPStatus.FORBIDDEN
                raise RequestError(status, refusal.text)
            self._admitted[transport] = None

    async def _lease(self, request: web.Request) -> web.Response:
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                poll = msgspec.json.decode(await request.read(), type=Poll)
        except TimeoutError:
            raise RequestError(HTTPStatus.REQUEST_TIMEOUT, f"the body took more than {BODY_TIMEOUT_S:g} s") from None
        except (ValueError, RecursionError, web.RequestPayloadError) as error:
            text = f'the body must be JSON like {{"token": "", "holding": []}}: {error!s:.200}'
            raise RequestError(HTTPStatus.BAD_REQUEST, text) from None
        reply = await self._agent.lease(poll, is_descendant=self._is_from_descendant(request))
        return web.Response(body=self._replies.encode(reply), content_type="application/json")

    def _is_from_descendant(self, request: web.Request) -> bool:
        transport = _get_transport(request)
        if self._peers is not None and self._admitted[transport] is None:
            try:
                self._admitted[transport] = self._peers.is_from_descendant(transport.get_extra_info("socket"))
            except ConnectionError as error:
                # A service that has just crashed. To count this poll as foreign would delay its shards by a lease.
                raise RequestError(HTTPStatus.SERVICE_UNAVAILABLE, str(error)) from None
            except OSError:
                self._admitted[transport] = False
        return bool(self._admitted[transport])

    async def _list_owners(self, request: web.Request) -> web.Response:
        if self._routers >= (limit := min(ROUTERS_MAX, connections_accepted_max())):
            response = web.json_response({"error": f"{limit} routers are waiting already"}, status=503)
            response.force_close()  # the service and the replicas need the remaining descriptors
            return response
        self._routers += 1
        try:
            view = await self._agent.await_owners(request.query.get("after", ""))
        finally:
            self._routers -= 1
        if self._owners is None or self._owners.view is not view:
            self._owners = OwnersReply(view)
        if "gzip" in request.headers.get("Accept-Encoding", "").replace(" ", "").split(","):
            headers = {"Content-Encoding": "gzip"}
            return web.Response(body=self._owners.compressed, content_type="application/json", headers=headers)
        return web.Response(body=self._owners.plain, content_type="application/json")


def _get_transport(request: web.Request) -> asyncio.BaseTransport:
    if request.transport is None:
        raise RequestError(HTTPStatus.SERVICE_UNAVAILABLE, "the client is gone")
    return request.transport


def _bind_path(path: Path, mode: int) -> socket.socket:
    """Return a listening Unix socket. Unlike asyncio, this replaces only a socket on which nobody listens.

    Raises:
        AddressError: The path is in use, or unusable.
    """
    listener = socket.socket(socket.AF_UNIX)
    try:
        if path.is_socket():
            with socket.socket(socket.AF_UNIX) as probe:
                probe.setblocking(False)
                if probe.connect_ex(str(path)) == errno.ECONNREFUSED:
                    path.unlink()
        listener.bind(str(path))
        path.chmod(mode)  # nobody can connect before `listen`
        listener.listen()
    except OSError as error:
        listener.close()
        reason = "another process or file uses that path" if error.errno == errno.EADDRINUSE else error.strerror
        raise AddressError(f"--listen: cannot listen on {UNIX}{path}: {reason or error}") from None
    return listener
