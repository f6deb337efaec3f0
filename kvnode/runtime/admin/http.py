"""What a node tells over HTTP: a page for people, `/metrics` for Prometheus, `/live`, `/ready`.

Served by a thread of its own from plain figures, so that neither a scrape nor a slow reader costs
the node's loop anything, and open before the store is: whoever starts dead nodes anew must not take
one for dead that rebuilds its store. Laws: whoever asks whether the node lives is told, however
many others are connected, and whatever a scrape waits for; what is no page is an error; who goes
away leaves nothing in the log.
Tests: tests/unit/runtime/admin/test_http.py, tests/cluster/test_services.py.
"""

from __future__ import annotations

import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from kvnode.runtime.access.gate import Gate
from kvnode.runtime.access.pages import CERTIFICATE, guarded, path_of, secured
from kvnode.runtime.access.unauthenticated import Unauthenticated
from kvnode.runtime.admin.process import add_process
from kvnode.runtime.admin.readiness import Readiness
from kvnode.runtime.settings.toml import ServeError, http_address, is_loopback
from kvnode.runtime.sockets import listen

_CONNECTIONS_MAX = 16
"""For one more the oldest is hung up on: a probe takes a moment, who stays is idle."""
_SCRAPES_MAX = 4
"""At a time. They ask the store, which may have to wait for its disk."""
_BACKLOG = 64
"""Connections that may wait to be taken."""
_POLL_S = 0.05
_LIVE, _READY = ("/live", "/livez", "/healthz"), ("/ready", "/readyz")
"""With the names that Kubernetes gives its own. `/healthz` asks what costs least if it is wrong: a
node that is not ready refuses by itself, and one that is taken for dead is killed."""
_FILES = {
    "/": ("index.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
}
"""The page that shows the cluster, and what it is made of."""
_FOLDER = Path(__file__).parent / "page/files"
_SOURCES = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_GUARDS = [
    ("Content-Security-Policy", _SOURCES),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cache-Control", "no-cache"),
]
_UNKNOWN = """not found: there are
  /         the cluster, for people
  /metrics  figures, for Prometheus
  /live     200 while the process is at work, also while it starts (/livez, /healthz)
  /ready    200 while the node takes requests, else 503 and why it does not (/readyz)
"""

_UNAVAILABLE = "503 Service Unavailable"
_ELSEWHERE = "a node on loopback is asked by that name: http://localhost, or its address"

Route = Callable[[dict[str, Any], Any], Iterable[bytes]]
Figures = Callable[[], Iterable[tuple[str, str, str, float]]]
"""Yields (kind: counter or gauge, name, help, value)."""


class _Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True

    def __init__(self, listening: socket.socket, gate: Gate | None) -> None:
        self._gate = gate
        super().__init__(listening.getsockname()[:2], _Silent, bind_and_activate=False)
        self.socket.close()
        self.socket = listening
        # Not HTTPServer's: it asks the name service for this machine's name, however long.
        self.server_name, self.server_port = listening.getsockname()[:2]
        self.setup_environ()
        self._connected: dict[socket.socket, None] = {}
        """In the order in which they came."""
        self._lock = threading.Lock()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve in a thread of its own; if there are too many, the oldest ends."""
        with self._lock:
            self._connected[request] = None
            if len(self._connected) > _CONNECTIONS_MAX:
                oldest = next(iter(self._connected))
                del self._connected[oldest]
                with suppress(OSError):  # gone by itself
                    oldest.shutdown(socket.SHUT_RDWR)
        super().process_request(request, client_address)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Serve, in the thread: by TLS, if there is a gate."""
        try:
            if self._gate is not None:
                request = self._secured(request, self._gate, client_address[0])
            super().process_request_thread(request, client_address)
        except OSError:
            self.shutdown_request(request)
        finally:
            with self._lock:
                self._connected.pop(request, None)

    def _secured(self, request: socket.socket, gate: Gate, host: str) -> socket.socket:
        """Meet by TLS. Raises: OSError."""
        try:
            met = secured(request, gate, host)
        finally:
            with self._lock:
                is_kept = self._connected.pop(request, True) is None
        with self._lock:
            if is_kept:
                self._connected[met] = None
        return met

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Tell of bugs alone: a check of the port that ends in a reset is none."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _Silent(WSGIRequestHandler):
    timeout = 5

    def get_environ(self) -> dict[str, Any]:
        """Return what is known of a request, with what its client has proven."""
        environ = super().get_environ()
        if isinstance(self.connection, ssl.SSLSocket):
            environ[CERTIFICATE] = self.connection.getpeercert()
        return environ

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 (the base's name)
        """Say nothing: the node's log is for the node."""


class HttpServer(Collector):
    """The HTTP side of a node."""

    def __init__(self, address: str, readiness: Readiness, *, gate: Gate | None = None) -> None:
        """Listen and serve, above the port of the node at `address`; with a gate by TLS, and whom
        it lets in. Raises: ServeError."""
        self.gate = gate
        self.unauthenticated = Unauthenticated()
        """The node's one account of unauthenticated connections. Its other port uses it too."""
        self.figures: Figures = tuple
        """What the node tells of itself, once there is one."""
        self.readiness = readiness
        self.tell_cluster: Callable[[int], bytes] | None = None
        """Returns the cluster as JSON, without the ring for who knows that of this epoch."""
        self._scrapes = threading.BoundedSemaphore(_SCRAPES_MAX)
        self.registry = CollectorRegistry()
        """Who tells figures of a kind that `figures` does not know."""
        self.registry.register(self)
        add_process(self.registry)
        self._metrics = make_wsgi_app(self.registry)
        self.routes: dict[str, Route] = {
            **dict.fromkeys(_LIVE, self._tell_live),
            **dict.fromkeys(_READY, self._tell_ready),
            "/metrics": self._scrape,
            "/cluster.json": self._tell_cluster,
            **{path: partial(_send_file, *file) for path, file in _FILES.items()},
        }
        """Who may have which: kvnode.runtime.access.needs."""
        place = http_address(address)
        try:
            self._servers = [_Server(each, gate) for each in listen(place, backlog=_BACKLOG)]
        except OSError as exc:
            what = f"{place} (metrics and health) cannot be listened on"
            raise ServeError(f"{what}: {exc.strerror}") from exc
        for server in self._servers:
            server.set_app(self._answer if gate is None else guarded(self._answer, gate))
            serve = partial(server.serve_forever, _POLL_S)
            threading.Thread(target=serve, name="http", daemon=True).start()

    def collect(self) -> Iterator[Any]:
        """Yield the figures, for a scrape."""
        up = float(not self.readiness.why_not)
        yield GaugeMetricFamily("kvnode_up", "1 while the node takes requests.", value=up)
        for kind, name, text, value in self.figures():
            family = CounterMetricFamily if kind == "counter" else GaugeMetricFamily
            yield family(f"kvnode_{name}", text, value=value)

    def close(self) -> None:
        """Stop serving."""
        for server in self._servers:
            server.shutdown()
            server.server_close()

    def _answer(self, environ: dict[str, Any], start: Any) -> Iterable[bytes]:
        route = self.routes.get(path_of(environ))
        return _text(start, "404 Not Found", _UNKNOWN) if route is None else route(environ, start)

    def _tell_live(self, _: dict[str, Any], start: Any) -> Iterable[bytes]:
        return _say(start, "" if self.readiness.is_live() else "it stands still")

    def _tell_ready(self, _: dict[str, Any], start: Any) -> Iterable[bytes]:
        return _say(start, self.readiness.why_not)

    def _tell_cluster(self, environ: dict[str, Any], start: Any) -> Iterable[bytes]:
        if _is_lured(environ):
            return _text(start, "403 Forbidden", f"{_ELSEWHERE}\n")
        if self.tell_cluster is None:
            return _text(start, _UNAVAILABLE, f"{self.readiness.why_not}\n")
        epoch = environ.get("QUERY_STRING", "").removeprefix("epoch=")
        try:
            told = self.tell_cluster(int(epoch) if epoch.isdecimal() else -1)
        except TimeoutError:
            return _text(start, _UNAVAILABLE, "the node is too busy to tell\n")
        return _send(start, "application/json", told)

    def _scrape(self, environ: dict[str, Any], start: Any) -> Iterable[bytes]:
        if not self._scrapes.acquire(blocking=False):
            return _text(start, _UNAVAILABLE, "busy\n")
        try:
            page: Iterable[bytes] = self._metrics(environ, start)
            return page
        finally:
            self._scrapes.release()


def _is_lured(environ: dict[str, Any]) -> bool:
    """Say whether a browser was led here by a name that somebody else gave to loopback: his page
    would read along."""
    host: str = environ.get("HTTP_HOST", "localhost")
    name = host if host.endswith("]") else host.rpartition(":")[0] or host
    return is_loopback(environ["SERVER_NAME"]) and not is_loopback(name)


def _send_file(name: str, kind: str, _: dict[str, Any], start: Any) -> Iterable[bytes]:
    return _send(start, f"{kind}; charset=utf-8", (_FOLDER / name).read_bytes())


def _send(start: Any, kind: str, body: bytes) -> Iterable[bytes]:
    start("200 OK", [("Content-Type", kind), *_GUARDS])
    return [body]


def _say(start: Any, why_not: str) -> Iterable[bytes]:
    """Answer a probe."""
    if why_not:
        return _text(start, _UNAVAILABLE, f"no: {why_not}\n")
    return _text(start, "200 OK", "ok\n")


def _text(start: Any, status: str, text: str) -> Iterable[bytes]:
    start(status, [("Content-Type", "text/plain; charset=utf-8")])
    return [text.encode()]
