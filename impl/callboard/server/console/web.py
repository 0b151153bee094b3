"""HTTP routes for the console, with protection against cross-site requests."""

from importlib.resources import files

from aiohttp import web

from callboard.server.admin.mutations import identify_operator
from callboard.server.console.service import ConsoleService
from callboard.transport import Code, StatusError
from callboard.transport.gate import Gate
from callboard.transport.http import PROXY_ADVICE, check_name, split_url
from callboard.transport.identity import OperatorIdentity, identify_http_client
from callboard.util.addresses import is_loopback

PAGE = files("callboard.server.console") / "page"
FILES = {
    "/": ("console.html", "text/html"),
    "/console.css": ("console.css", "text/css"),
    **{f"/{name}": (name, "text/javascript") for name in ("console.js", "dom.js", "timeline.js")},
}
HEADERS = {
    "Cache-Control": "no-cache",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
HTTP_STATUS = {
    Code.INVALID_ARGUMENT: 400,
    Code.PERMISSION_DENIED: 403,
    Code.NOT_FOUND: 404,
    Code.FAILED_PRECONDITION: 409,
    Code.RESOURCE_EXHAUSTED: 429,
}
"""All other gRPC codes map to 503 (retryable)."""


class ConsoleWeb:
    """Serves the console's static files and JSON API.

    Args:
        service: The console backend.
        own_names: Accepted Host header names; see `check_name`.
        tls: Whether the port uses TLS.
        only_here: Whether to accept only loopback clients, because the cluster uses TLS but this port does not.
        gate: Checks the clients if the cluster has no TLS.
    """

    def __init__(
        self, service: ConsoleService, *, own_names: frozenset[str], tls: bool, only_here: bool, gate: Gate | None
    ) -> None:
        self._service = service
        self._own_names = own_names
        self._tls = tls
        self._only_here = only_here
        self._gate = gate

    def add_routes(self, router: web.UrlDispatcher) -> None:
        """Register the page and API routes."""
        for path in FILES:
            router.add_get(path, self._serve_file)
        router.add_post("/console/{method}", self._serve_api)

    async def _serve_file(self, request: web.Request) -> web.Response:
        await self._admit(request)
        name, kind = FILES[request.path]
        return web.Response(text=(PAGE / name).read_text(encoding="utf-8"), content_type=kind, headers=HEADERS)

    async def _serve_api(self, request: web.Request) -> web.Response:
        await self._admit(request)
        if request.content_type != "application/json":
            raise web.HTTPForbidden(text="only JSON requests are allowed\n")
        origin = request.headers.get("Origin", "")
        if split_url(origin).netloc != request.host:
            text = f"the request's origin {origin!r:.100} does not match its host {request.host!r:.100}\n{PROXY_ADVICE}"
            raise web.HTTPForbidden(text=text)
        try:
            reply = await self._service.ask(
                request.match_info["method"], await request.read(), operator=self._identify_operator(request)
            )
        except StatusError as error:
            status = HTTP_STATUS.get(error.code, 503)
            return web.json_response({"error": error.text}, status=status, headers=HEADERS)
        return web.Response(body=reply, content_type="application/json", headers=HEADERS)

    def _identify_operator(self, request: web.Request) -> str:
        """Return the operator's name, or "" for read-only access. Without TLS, all who pass the gate are operators."""
        peer = identify_http_client(request.transport) if self._tls else None
        may_change = isinstance(peer, OperatorIdentity) if self._tls else not self._only_here
        return identify_operator(peer) if may_change else ""

    async def _admit(self, request: web.Request) -> None:
        """Raise an HTTP error if the client may not use the console."""
        if self._gate is not None:
            client, server = (request.get_extra_info(name) for name in ("peername", "sockname"))
            if refusal := await self._gate.check(client, server):
                kind = web.HTTPServiceUnavailable if refusal.is_temporary else web.HTTPForbidden
                raise kind(text=f"{refusal.text}\n")
        self._check_host(request)

    def _check_host(self, request: web.Request) -> None:
        """Raise HTTPForbidden if the client address or Host header is not allowed."""
        if self._only_here and not is_loopback(request.remote or ""):
            raise web.HTTPForbidden(text="this port has no TLS, so the console is only available from localhost\n")
        if not self._tls:
            check_name(request, self._own_names)
