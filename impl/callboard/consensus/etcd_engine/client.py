"""A small asyncio client for etcd's v3 gRPC API, with endpoint failover, TLS and password authentication.

After a transport error, a call is retried on the next endpoint until its timeout expires. Every request must therefore
be safe to retry: reads, leases with caller-chosen IDs, and conditional transactions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import Any, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from callboard.consensus.etcd_engine.errors import (
    EtcdRejected,
    EtcdUnreachable,
    HistoryCompacted,
    RevisionRollback,
    WrongEtcd,
)
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from callboard.transport import grpc_factories
from callboard.transport.grpc_transport import apply_stream_workarounds, is_task_cancelled
from callboard.transport.tls import CertificateReloader, Certificates, ClientTlsFiles
from callboard.util.futures import TimeLimit

logger = logging.getLogger(__name__)

REJECTIONS = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.OUT_OF_RANGE,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.UNIMPLEMENTED,
    }
)
"""Status codes with which etcd reports that a request had no effect."""

STALE_TOKEN = ("etcdserver: invalid auth token", "etcdserver: revision of auth store is old", "user name is empty")


MessageT = TypeVar("MessageT", bound=Message)
ReplyT = TypeVar(
    "ReplyT",
    rpc.RangeResponse,
    rpc.TxnResponse,
    rpc.CompactionResponse,
    rpc.LeaseGrantResponse,
    rpc.LeaseRevokeResponse,
    rpc.LeaseKeepAliveResponse,
    rpc.StatusResponse,
)


def compare_create(key: bytes, create_revision: int) -> rpc.Compare:
    """Build a condition that `key` was created at this revision. 0 means that it does not exist."""
    return rpc.Compare(key=key, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=create_revision)


def compare_modified(key: bytes, mod_revision: int) -> rpc.Compare:
    """Build a condition that `key` was last modified at this revision."""
    return rpc.Compare(key=key, target=rpc.Compare.MOD, result=rpc.Compare.EQUAL, mod_revision=mod_revision)


def read(key: bytes, range_end: bytes = b"", *, limit: int = 0) -> rpc.RequestOp:
    """Build a transaction operation that reads a key or range."""
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=key, range_end=range_end, limit=limit))


def put(key: bytes, value: bytes, *, lease_id: int = 0) -> rpc.RequestOp:
    """Build a transaction operation that writes a key."""
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease_id))


def delete(key: bytes, range_end: bytes = b"") -> rpc.RequestOp:
    """Build a transaction operation that deletes a key or range."""
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, range_end=range_end))


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


class _Endpoint:
    """One channel and its callables."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None) -> None:
        self.address = address
        self.channel = (
            grpc_factories.insecure_channel(address, options=CHANNEL_OPTIONS)
            if credentials is None
            else grpc_factories.secure_channel(address, credentials, options=CHANNEL_OPTIONS)
        )
        self._unary: dict[str, grpc.aio.UnaryUnaryMultiCallable[Any, Any]] = {}
        self._streams: dict[str, grpc.aio.StreamStreamMultiCallable[Any, Any]] = {}

    def unary(self, path: str, reply: type[MessageT]) -> grpc.aio.UnaryUnaryMultiCallable[Any, MessageT]:
        if path not in self._unary:
            self._unary[path] = self.channel.unary_unary(path, _serialize, reply.FromString)
        return self._unary[path]

    def stream(self, path: str, reply: type[MessageT]) -> grpc.aio.StreamStreamMultiCallable[Any, MessageT]:
        if path not in self._streams:
            self._streams[path] = self.channel.stream_stream(path, _serialize, reply.FromString)
        return self._streams[path]


CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 500),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # etcd's default policy closes connections that ping more often than every five seconds.
    ("grpc.keepalive_time_ms", 7000),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
)


class EtcdClient:
    """An etcd client with one channel per endpoint. It uses the same endpoint until that one fails."""

    def __init__(
        self,
        endpoints: Iterable[str],
        *,
        tls: ClientTlsFiles | None = None,
        user: str | None = None,
        password: str | None = None,
        attempt_timeout_ms: int = 1000,
    ) -> None:
        self._addresses = tuple(endpoints)
        self._tls = tls
        self._user = user
        self._password = password
        self._attempt_timeout_s = attempt_timeout_ms / 1000
        self._certificates: CertificateReloader | None = None
        self._used: Certificates | None = None
        self._endpoints: list[_Endpoint] = []
        self._current = 0
        self._token: str | None = None
        self._login: asyncio.Task[None] | None = None
        self._etcd_cluster: int | None = None
        self._revision_seen = 0

    @property
    def endpoint(self) -> str:
        """The address of the current endpoint."""
        return self._addresses[self._current]

    async def open(self) -> None:
        """Create the channels, which connect on first use.

        Raises:
            TlsFileError: A TLS file is unusable.
        """
        self._certificates = None if self._tls is None else CertificateReloader(self._tls)
        self._make_endpoints()

    def _make_endpoints(self) -> None:
        self._used = self._certificates.current() if self._certificates is not None else None
        credentials = None
        if self._used is not None:
            ca, key, certificate = self._used.ca, self._used.key or None, self._used.certificate or None
            credentials = grpc.ssl_channel_credentials(ca, key, certificate)
        self._endpoints = [_Endpoint(address, credentials) for address in self._addresses]

    async def close(self) -> None:
        """Close all channels. In-flight calls fail with EtcdUnreachable. Idempotent."""
        endpoints, self._endpoints = self._endpoints, []
        if self._login is not None:
            self._login.cancel()
        for endpoint in endpoints:
            await endpoint.channel.close()

    async def range(self, key: bytes, range_end: bytes = b"", *, limit: int = 0, timeout_ms: int) -> rpc.RangeResponse:
        """Read a key or a range, linearizably."""
        request = rpc.RangeRequest(key=key, range_end=range_end, limit=limit)
        return await self._call_unary("/etcdserverpb.KV/Range", request, rpc.RangeResponse, timeout_ms)

    async def txn(
        self,
        compare: Iterable[rpc.Compare],
        success: Iterable[rpc.RequestOp],
        failure: Iterable[rpc.RequestOp] = (),
        *,
        timeout_ms: int,
    ) -> rpc.TxnResponse:
        """Run a transaction. The client may send it twice, so its comparisons must fail after it has succeeded."""
        request = rpc.TxnRequest(compare=compare, success=success, failure=failure)
        return await self._call_unary("/etcdserverpb.KV/Txn", request, rpc.TxnResponse, timeout_ms)

    async def compact(self, revision: int, *, timeout_ms: int) -> None:
        """Discard the history before `revision`, unless it is already compacted."""
        try:
            request = rpc.CompactionRequest(revision=revision)
            await self._call_unary("/etcdserverpb.KV/Compact", request, rpc.CompactionResponse, timeout_ms)
        except EtcdRejected as error:
            if "has been compacted" not in str(error):
                raise

    async def grant_lease(self, lease_id: int, ttl_s: int, *, timeout_ms: int) -> int:
        """Create a lease with a caller-chosen ID, and return its TTL in seconds."""
        request = rpc.LeaseGrantRequest(ID=lease_id, TTL=ttl_s)
        reply = await self._call_unary("/etcdserverpb.Lease/LeaseGrant", request, rpc.LeaseGrantResponse, timeout_ms)
        return reply.TTL

    async def revoke_lease(self, lease_id: int, *, timeout_ms: int) -> None:
        """Revoke a lease and delete its keys, unless it is already gone."""
        try:
            request = rpc.LeaseRevokeRequest(ID=lease_id)
            await self._call_unary("/etcdserverpb.Lease/LeaseRevoke", request, rpc.LeaseRevokeResponse, timeout_ms)
        except EtcdRejected as error:
            if "lease not found" not in str(error):
                raise

    async def keep_alive(self, lease_id: int, *, timeout_ms: int) -> int:
        """Renew a lease once and return its TTL in seconds, or 0 if it has expired."""

        async def attempt(endpoint: _Endpoint, timeout_s: float) -> rpc.LeaseKeepAliveResponse:
            stub = endpoint.stream("/etcdserverpb.Lease/LeaseKeepAlive", rpc.LeaseKeepAliveResponse)
            call = stub(timeout=timeout_s, metadata=self._build_metadata())
            apply_stream_workarounds(call)
            try:
                await call.write(rpc.LeaseKeepAliveRequest(ID=lease_id))
                reply = await call.read()
                if isinstance(reply, rpc.LeaseKeepAliveResponse):
                    return reply
                raise EtcdUnreachable(f"{endpoint.address} ended the keep-alive stream without a response")
            except asyncio.InvalidStateError as error:  # from writing to a stream that has ended
                raise EtcdUnreachable(f"{endpoint.address} ended the keep-alive stream: {error}") from None
            finally:
                call.cancel()

        reply = await self._repeat("LeaseKeepAlive", attempt, timeout_ms, linearizable=False)
        return reply.TTL

    async def status(self, *, timeout_ms: int) -> rpc.StatusResponse:
        """Return the current endpoint's status."""
        path = "/etcdserverpb.Maintenance/Status"
        return await self._call_unary(path, rpc.StatusRequest(), rpc.StatusResponse, timeout_ms)

    async def watch(
        self, key: bytes, range_end: bytes, start_revision: int, *, deletions: bool
    ) -> AsyncGenerator[rpc.WatchResponse, None]:
        """Yield watch responses from the current endpoint until the stream fails.

        Close the iterator (`contextlib.aclosing`) to end the watch.

        Raises:
            HistoryCompacted: `start_revision` has been compacted.
            EtcdUnreachable: The stream could not be opened, or broke.
            EtcdRejected: etcd cancelled the watch.
            WrongEtcd: The endpoint belongs to another etcd cluster.
            asyncio.CancelledError: The calling task was cancelled.
        """
        endpoint = self._get_endpoint()
        # "hasleader" makes a partitioned member close its streams.
        metadata = (*self._build_metadata(), ("hasleader", "true"))
        call = endpoint.stream("/etcdserverpb.Watch/Watch", rpc.WatchResponse)(metadata=metadata)
        apply_stream_workarounds(call)
        request = rpc.WatchCreateRequest(
            key=key,
            range_end=range_end,
            start_revision=start_revision,
            filters=[] if deletions else [rpc.WatchCreateRequest.NODELETE],
            fragment=True,
        )
        try:
            async with TimeLimit(self._attempt_timeout_s):
                await call.write(rpc.WatchRequest(create_request=request))
                reply = await call.read()
            while isinstance(reply, rpc.WatchResponse):
                yield await self._check_watch_reply(endpoint, reply)
                reply = await call.read()
            raise EtcdUnreachable(f"{endpoint.address} ended the watch stream")
        except (TimeoutError, asyncio.InvalidStateError) as error:
            self._rotate_endpoint(endpoint)
            raise EtcdUnreachable(f"{endpoint.address} did not start the watch: {error or 'timeout'}") from None
        except grpc.aio.AioRpcError as error:
            self._rotate_endpoint(endpoint)
            raise EtcdUnreachable(f"watch on {endpoint.address}: {_describe_error(error)}") from None
        except asyncio.CancelledError:
            if not is_task_cancelled():
                self._check_open()
            raise
        finally:
            call.cancel()

    async def _check_watch_reply(self, endpoint: _Endpoint, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        if reply.header.cluster_id:
            self._check_cluster(endpoint, reply.header.cluster_id)
        if reply.compact_revision:
            raise HistoryCompacted(f"etcd's history before revision {reply.compact_revision} is compacted")
        if reply.canceled:
            self._rotate_endpoint(endpoint)
            if self._user is not None:
                await self._log_in(self._token, endpoint, self._attempt_timeout_s)
            raise EtcdRejected(f"{endpoint.address} cancelled the watch: {reply.cancel_reason or 'no reason given'}")
        return reply

    async def _call_unary(self, path: str, request: Message, reply: type[ReplyT], timeout_ms: int) -> ReplyT:
        async def attempt(endpoint: _Endpoint, timeout_s: float) -> ReplyT:
            return await endpoint.unary(path, reply)(request, timeout=timeout_s, metadata=self._build_metadata())

        linearizable = path.startswith("/etcdserverpb.KV/")
        return await self._repeat(path.rpartition("/")[2], attempt, timeout_ms, linearizable=linearizable)

    async def _repeat(
        self,
        name: str,
        attempt: Callable[[_Endpoint, float], Awaitable[ReplyT]],
        timeout_ms: int,
        *,
        linearizable: bool,
    ) -> ReplyT:
        """Try the endpoints in turn until one responds, one rejects the request, or the timeout expires."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_ms / 1000
        may_have_run, failure, logins, pause_s = False, "no attempt was made", 0, 0.02
        while (remaining_s := deadline - clock()) > 0:
            endpoint, token = self._get_endpoint(), self._token
            min_revision = self._revision_seen if linearizable else 0
            # Scale the per-attempt timeout for large requests, which have a longer overall timeout.
            timeout_s = min(remaining_s, max(self._attempt_timeout_s, timeout_ms / 4000))
            try:
                if self._user is not None and token is None:
                    await self._log_in(None, endpoint, remaining_s)
                reply = await attempt(endpoint, timeout_s)
                self._check_header(endpoint, reply.header, min_revision)
                return reply
            except grpc.aio.AioRpcError as error:
                failure = f"{endpoint.address}: {_describe_error(error)}"
                if self._user is not None and _is_stale_token(error) and logins < 3:
                    logins += 1
                    self._forget_token(token)
                    continue
                if _is_rejection(error):
                    raise EtcdRejected(f"{name} at {failure}", may_have_run=may_have_run) from None
            except EtcdUnreachable as error:
                failure = str(error)
            except (asyncio.CancelledError, grpc.aio.UsageError):  # raised by gRPC for a closed channel
                if not is_task_cancelled():
                    self._check_open()
                raise
            may_have_run = True
            self._rotate_endpoint(endpoint)
            await asyncio.sleep(min(pause_s, max(0.0, deadline - clock())))
            pause_s = min(pause_s * 2, 0.5)
        raise EtcdUnreachable(
            f"no response to {name} from etcd within {timeout_ms} ms; last error: {failure}", may_have_run=may_have_run
        )

    def _check_open(self) -> None:
        if not self._endpoints:
            raise EtcdUnreachable("the etcd client is closed", may_have_run=True) from None

    def _get_endpoint(self) -> _Endpoint:
        self._check_open()
        if self._certificates is not None and self._certificates.current() is not self._used:
            self._make_endpoints()  # the old channels close once their calls and watches finish
        return self._endpoints[self._current]

    def _rotate_endpoint(self, endpoint: _Endpoint) -> None:
        """Use the next endpoint, unless another call has moved on already."""
        if self._endpoints and self._endpoints[self._current] is endpoint:
            self._current = (self._current + 1) % len(self._endpoints)

    def _build_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("token", self._token),) if self._token else ()

    def _forget_token(self, token: str | None) -> None:
        if self._token == token:
            self._token = None

    async def _log_in(self, stale: str | None, endpoint: _Endpoint, wait_s: float) -> None:
        """Refresh the auth token in a shared task, which may outlive this call because password checks are slow."""
        if self._token != stale:
            return
        if self._login is None:
            self._login = asyncio.get_running_loop().create_task(self._authenticate(endpoint))
            self._login.add_done_callback(self._on_login_done)
        login = self._login
        await asyncio.wait([login], timeout=wait_s)
        if not login.done():
            raise EtcdUnreachable(f"{endpoint.address}: login as {self._user} timed out")
        login.result()

    def _on_login_done(self, task: asyncio.Task[None]) -> None:
        self._login = None
        if not task.cancelled():
            task.exception()  # keeps asyncio from logging it if no caller is still waiting

    async def _authenticate(self, endpoint: _Endpoint) -> None:
        request = rpc.AuthenticateRequest(name=self._user or "", password=self._password or "")
        stub = endpoint.unary("/etcdserverpb.Auth/Authenticate", rpc.AuthenticateResponse)
        try:
            reply: rpc.AuthenticateResponse = await stub(request, timeout=5)
        except grpc.aio.AioRpcError as error:
            if "authentication is not enabled" not in (error.details() or ""):
                raise
            logger.warning("etcd authentication is disabled; continuing without logging in as %s", self._user)
            self._token = ""  # if authentication is enabled later, etcd rejects this and the client logs in
            return
        self._token = reply.token

    def _check_header(self, endpoint: _Endpoint, header: rpc.ResponseHeader, min_revision: int) -> None:
        self._check_cluster(endpoint, header.cluster_id)
        if header.revision and header.revision < min_revision:
            raise RevisionRollback(
                f"etcd at {endpoint.address} returned revision {header.revision} after revision {min_revision} was seen"
            )
        self._revision_seen = max(self._revision_seen, header.revision)

    def _check_cluster(self, endpoint: _Endpoint, cluster_id: int) -> None:
        if self._etcd_cluster is None:
            self._etcd_cluster = cluster_id
        elif cluster_id != self._etcd_cluster:
            raise WrongEtcd(
                f"etcd at {endpoint.address} is a member of cluster {cluster_id:x}, but other endpoints are in "
                f"{self._etcd_cluster:x}: the endpoints must belong to one etcd cluster"
            )


def _describe_error(error: grpc.aio.AioRpcError) -> str:
    return f"{error.code().name}: {error.details()}"


def _is_stale_token(error: grpc.aio.AioRpcError) -> bool:
    return any(words in (error.details() or "") for words in STALE_TOKEN)


def _is_rejection(error: grpc.aio.AioRpcError) -> bool:
    details = error.details() or ""
    return details == "etcdserver: mvcc: database space exceeded" or (
        error.code() in REJECTIONS and details.startswith("etcdserver: ")
    )
