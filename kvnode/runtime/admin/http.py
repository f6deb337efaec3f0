"""The routes of a node's HTTP port: the web UI, `/metrics` for Prometheus, and the probes.

The port opens before the store does, so that a supervisor does not kill a node that is rebuilding
its store. Handlers run in the port's own thread (kvnode.runtime.admin.http_port) and never block
it, so a probe is answered even while a scrape or the node's event loop is waiting. Every route
accepts only GET and HEAD.
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from kvnode.runtime.access.gate import Gate
from kvnode.runtime.access.pages import authorize, refusal
from kvnode.runtime.access.principals import CALLER, Principal
from kvnode.runtime.access.unauthenticated import Unauthenticated
from kvnode.runtime.admin.http_port import Handler, HttpPort, Request, Response, Site
from kvnode.runtime.admin.process import add_process
from kvnode.runtime.admin.readiness import Readiness
from kvnode.runtime.settings.toml import ServeError, http_address, is_loopback
from kvproto.transport.ready_probe import PROGRESS_HEADER, SERVING_HEADER
from kvproto.transport.status import StreamEnded

_SCRAPES_MAX = 4
"""The most concurrent scrapes of /metrics.

Each uses a worker thread, because querying the store may wait for the disk.
"""
_METHODS = ("GET", "HEAD")
_LIVE, _READY = ("/live", "/livez", "/healthz"), ("/ready", "/readyz")
"""The probe paths, including Kubernetes' names for them.

`/healthz` is a liveness probe because that is the safer guess: a node that is not ready rejects
requests by itself, but a node that is considered dead gets killed.
"""
_FILES = {
    "/": ("index.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
    "/keys.html": ("keys.html", "text/html"),
    "/place.js": ("place.js", "text/javascript"),
    "/keys.css": ("keys.css", "text/css"),
    "/keys.js": ("keys.js", "text/javascript"),
}
"""The static files of the web UI, by path."""
_FOLDER = Path(__file__).parent / "web_ui/files"
_SOURCES = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_GUARDS = [
    ("Content-Security-Policy", _SOURCES),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cache-Control", "no-store"),
]
_UNKNOWN = """not found; the available paths are:
  /           the web UI
  /metrics    Prometheus metrics
  /live       200 while the process is responsive, also during startup (/livez, /healthz)
  /ready      200 while the node serves and has caught up, else 503 with the reason (/readyz)
  /available  200 while the node serves and reaches its quorums, for load balancers
"""

_UNAVAILABLE = HTTPStatus.SERVICE_UNAVAILABLE
_ELSEWHERE = "this node listens on loopback: open it as http://localhost or by its IP address"
_BROWSER_OFF = (
    "the key browser is off: without TLS, the node must listen on loopback and be opened as "
    "localhost or by a loopback address; run `kvnode certs` to enable TLS"
)
_PROXIED = (
    "the key browser is off for a request that came through a proxy (it has {}): "
    "without TLS, anyone who reaches the proxy could read all data; open it as localhost on the "
    "node's machine or through an SSH tunnel, or run `kvnode certs` to enable TLS"
)
_FORWARDING = re.compile(
    r"via|cdn-loop|.*forwarded.*|.*(real|client|connecting)-?ip(v6)?|.*(remote|external)-(addr|ip).*"
    r"|x-(original|envoy|amzn|azure|arr|proxy)-.*|x-(varnish|scheme|host)|cf-.*|tailscale-.*"
)
"""The lower-case names of the headers that proxies, load balancers and tunnels add."""
_BUSY = "the node is too busy to respond\n"

Metrics = Callable[[], Iterable[tuple[str, str, str, float]]]
"""Yields each metric as its type ("counter" or "gauge"), name, help text and value."""


class HttpServer(Collector):
    """A node's HTTP server."""

    def __init__(self, address: str, readiness: Readiness, *, gate: Gate | None = None) -> None:
        """Start serving on the HTTP port of the node at `address`.

        With a gate, the port requires TLS and authenticates callers.

        Raises:
            ServeError: The port cannot be opened.
        """
        self.gate = gate
        self.unauthenticated = Unauthenticated()
        """Tracks the node's unauthenticated connections, on this port and on the main port."""
        self.metrics: Metrics = tuple
        """Yields the node's metrics. It yields nothing until the node has started."""
        self.readiness = readiness
        self.cluster_json: Callable[[int, bool], Awaitable[bytes]] | None = None
        """Returns the cluster overview as JSON for the web UI, given the topology epoch that the UI
        has, and whether it may name the busiest keys.

        The token ring is omitted if that epoch is still current.
        """
        self.keys_json: Callable[[Principal, str], Awaitable[tuple[HTTPStatus, bytes]]] | None = (
            None
        )
        """Returns the key browser's status and JSON, given the caller and the query string."""
        self._scrapes = threading.BoundedSemaphore(_SCRAPES_MAX)
        self._scrapers = ThreadPoolExecutor(_SCRAPES_MAX, "scrape")
        # Without this option, a scrape that selects metrics with `?name[]=` would return nothing.
        self.registry = CollectorRegistry(support_collectors_without_names=True)
        """Collectors register here for metric types that `metrics` cannot express."""
        self.registry.register(self)
        add_process(self.registry)
        self._metrics = make_wsgi_app(self.registry)
        self.routes: dict[str, Handler] = {
            **dict.fromkeys(_LIVE, self._live),
            **dict.fromkeys(_READY, self._ready),
            "/available": self._available,
            "/metrics": self._scrape,
            "/cluster.json": self._cluster,
            "/keys.json": self._keys,
            **{path: partial(_send_file, *file) for path, file in _FILES.items()},
        }
        """The handlers by path. kvnode.runtime.access.route_permissions has their permissions."""
        place = http_address(address)
        self.port = int(place.rpartition(":")[2])
        try:
            self._port = HttpPort(place, Site(self._answer, gate, self.unauthenticated))
        except OSError as exc:
            what = f"cannot listen on {place} (metrics and health)"
            raise ServeError(f"{what}: {exc.strerror}") from exc

    def collect(self) -> Iterator[Any]:
        """Yield the metrics for one scrape."""
        up = float(not self.readiness.why_not)
        yield GaugeMetricFamily("kvnode_up", "1 while the node accepts requests.", value=up)
        ready = float(not self.readiness.why_not_ready)
        yield GaugeMetricFamily("kvnode_ready", "1 while /ready returns 200.", value=ready)
        available = float(not self.readiness.why_unavailable)
        yield GaugeMetricFamily("kvnode_available", "1 while /available returns 200.", available)
        for kind, name, text, value in self.metrics():
            family = CounterMetricFamily if kind == "counter" else GaugeMetricFamily
            yield family(f"kvnode_{name}", text, value=value)

    def close(self) -> None:
        """Stop serving."""
        self._port.close()
        self._scrapers.shutdown(wait=False)

    async def _answer(self, request: Request) -> Response:
        """Check a request's permission, path and method, in that order, and run its route."""
        if self.gate is not None:
            authorization = request.headers.get("authorization", "")
            try:
                caller = await authorize(self.gate, request.connection, request.path, authorization)
            except StreamEnded as refused:
                code, why, _ = refused.status
                status, headers = refusal(code)
                return _text(status, f"{why}\n", headers)
            CALLER.set(caller)  # Each request runs in a task of its own.
        route = self.routes.get(request.path)
        if route is None:
            return _text(HTTPStatus.NOT_FOUND, _UNKNOWN)
        if request.method not in _METHODS:
            allow = [("Allow", ", ".join(_METHODS))]
            return _text(HTTPStatus.METHOD_NOT_ALLOWED, "use GET or HEAD\n", allow)
        return await route(request)

    async def _live(self, _: Request) -> Response:
        return _probe("" if self.readiness.is_live() else "the event loop is stalled")

    async def _ready(self, _: Request) -> Response:
        if why := self.readiness.why_not:
            return _probe(why, [(PROGRESS_HEADER, str(self.readiness.progress))])
        return _probe(self.readiness.why_rejoining, [(SERVING_HEADER, "true")])

    async def _available(self, _: Request) -> Response:
        return _probe(self.readiness.why_unavailable)

    async def _cluster(self, request: Request) -> Response:
        if _is_dns_rebinding(request):
            return _text(HTTPStatus.FORBIDDEN, f"{_ELSEWHERE}\n")
        if self.cluster_json is None:
            return _text(_UNAVAILABLE, f"{self.readiness.why_not}\n")
        shows_keys = self.gate is not None or not _sign_of_proxy(request)
        try:
            body = await self.cluster_json(_known_epoch(request), shows_keys)
        except TimeoutError:
            return _text(_UNAVAILABLE, _BUSY)
        return _content("application/json", body)

    async def _keys(self, request: Request) -> Response:
        if self.gate is None and (sign := _sign_of_proxy(request)):
            return _text(HTTPStatus.FORBIDDEN, f"{_PROXIED.format(sign)}\n")
        if self.gate is None and not _is_local(request):
            return _text(HTTPStatus.FORBIDDEN, f"{_BROWSER_OFF}\n")
        if self.keys_json is None:
            return _text(_UNAVAILABLE, f"{self.readiness.why_not}\n")
        try:
            status, body = await self.keys_json(CALLER.get(), request.query)
        except TimeoutError:
            return _text(_UNAVAILABLE, _BUSY)
        return _content("application/json", body, status)

    async def _scrape(self, request: Request) -> Response:
        if not self._scrapes.acquire(blocking=False):
            return _text(_UNAVAILABLE, "busy\n")
        scrape = self._scrapers.submit(self._render_metrics, request)
        # A client that disconnects cancels this handler, but its worker stays busy until it ends.
        scrape.add_done_callback(lambda _: self._scrapes.release())
        return await asyncio.wrap_future(scrape)

    def _render_metrics(self, request: Request) -> Response:
        """Call prometheus_client's application, which negotiates the format and compression."""
        environ = {
            "REQUEST_METHOD": "GET",
            "PATH_INFO": request.path,
            "QUERY_STRING": request.query,
            "HTTP_ACCEPT": request.headers.get("accept"),
            "HTTP_ACCEPT_ENCODING": request.headers.get("accept-encoding"),
        }
        headers: list[tuple[str, str]] = []
        body = b"".join(self._metrics(environ, lambda _status, given: headers.extend(given)))
        return Response(HTTPStatus.OK, headers, body)


def _known_epoch(request: Request) -> int:
    """Return the topology epoch for which the web UI already has the token ring, or -1."""
    epoch = request.query.removeprefix("epoch=")
    try:
        return int(epoch) if epoch.isdecimal() else -1
    except ValueError:  # more digits than Python converts
        return -1


def _is_dns_rebinding(request: Request) -> bool:
    """Detect DNS rebinding: a request to a loopback port under a host name that is not loopback.

    A web page served from that host name could otherwise read the response.
    """
    host = request.headers.get("host", "localhost")
    return is_loopback(request.local_host) and not _names_loopback(host)


def _is_local(request: Request) -> bool:
    """Return whether the port is bound to loopback, and the Host header names loopback too."""
    return is_loopback(request.local_host) and _names_loopback(request.headers.get("host", ""))


def _sign_of_proxy(request: Request) -> str:
    """Return a description of what shows that a proxy has forwarded the request, or ""."""
    if request.version == "1.0":  # nginx adds no header, but no browser sends this.
        return "the version HTTP/1.0"
    names = (name.replace("_", "-") for name in request.headers)
    return next((f"the header {name}" for name in names if _FORWARDING.fullmatch(name)), "")


def _names_loopback(host: str) -> bool:
    return is_loopback(host if host.endswith("]") else host.rpartition(":")[0] or host)


async def _send_file(name: str, kind: str, _: Request) -> Response:
    return _content(f"{kind}; charset=utf-8", _file(name))


@cache
def _file(name: str) -> bytes:
    """Return a file of the web UI. It is read once, so the port rarely waits for a disk."""
    return (_FOLDER / name).read_bytes()


def _content(kind: str, body: bytes, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return Response(status, [("Content-Type", kind), *_GUARDS], body)


def _probe(why_not: str, headers: Sequence[tuple[str, str]] = ()) -> Response:
    if why_not:
        return _text(_UNAVAILABLE, f"no: {why_not}\n", headers)
    return _text(HTTPStatus.OK, "ok\n", headers)


def _text(status: HTTPStatus, text: str, headers: Sequence[tuple[str, str]] = ()) -> Response:
    content_type = ("Content-Type", "text/plain; charset=utf-8")
    return Response(status, [content_type, *headers], text.encode())
