"""The HTTP routes for metrics, probes and the web UI, and their limits."""

from __future__ import annotations

import asyncio
import gzip
import http.client
import platform
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest

from kvnode.runtime.admin.http import HttpServer
from kvnode.runtime.admin.http_port import Request
from kvnode.runtime.admin.readiness import Readiness
from kvnode.runtime.settings.toml import HTTP_PORT_OFFSET, ServeError
from tests.support.processes.nodes import free_base


class Site:
    """An HTTP server whose metrics and probe results the test controls."""

    def __init__(self, host: str = "127.0.0.1") -> None:
        self.host = host
        self.is_live = True
        self.port = free_base(1)
        self.may_answer = threading.Event()
        self.may_answer.set()
        self.asked = threading.Semaphore(0)
        self.readiness = Readiness()
        self.readiness.is_live = lambda: self.is_live
        self.readiness.open()
        self.server = HttpServer(address_below(host, self.port), self.readiness)
        self.server.metrics = self._metrics

    def page(self, path: str) -> tuple[int, str]:
        with closing(http.client.HTTPConnection(self.host, self.port, timeout=10)) as connection:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    def _metrics(self) -> Iterator[tuple[str, str, str, float]]:
        self.asked.release()
        assert self.may_answer.wait(10)
        yield "counter", "turns", "Turns of the core.", 7


def address_below(host: str, port: int) -> str:
    """Return the address of a node whose metrics are at `port`."""
    return f"{f'[{host}]' if ':' in host else host}:{port - HTTP_PORT_OFFSET}"


@contextmanager
def open_site(host: str = "127.0.0.1") -> Iterator[Site]:
    found = Site(host)
    try:
        yield found
    finally:
        found.may_answer.set()
        found.server.close()


@pytest.fixture
def site() -> Iterator[Site]:
    with open_site() as found:
        yield found


def test_metrics_use_the_prometheus_text_format(site: Site) -> None:
    status, text = site.page("/metrics")
    assert status == 200
    assert "# TYPE kvnode_turns_total counter\nkvnode_turns_total 7.0\n" in text
    assert "# HELP kvnode_up 1 while the node accepts requests.\n" in text
    assert "kvnode_up 1.0\n" in text


def test_standard_process_metrics_are_exported(site: Site) -> None:
    text = site.page("/metrics")[1]
    assert f'kvnode_build_info{{python="{platform.python_version()}",version="' in text
    if sys.platform == "linux":
        assert "# TYPE process_cpu_seconds_total counter\n" in text
        assert "# TYPE process_resident_memory_bytes gauge\n" in text
    assert "python_gc_collections_total" in text


@pytest.mark.parametrize("path", ["/live", "/livez", "/healthz", "/live/", "/healthz?verbose"])
def test_liveness_does_not_depend_on_readiness(site: Site, path: str) -> None:
    site.readiness.stop()
    assert site.page(path) == (200, "ok\n")
    site.is_live = False
    assert site.page(path)[0] == 503


@pytest.mark.parametrize("path", ["/ready", "/readyz"])
def test_readiness_probe_returns_the_reason_for_not_being_ready(site: Site, path: str) -> None:
    assert site.page(path) == (200, "ok\n")
    site.readiness.add_check(lambda: "its disk is full")
    assert site.page(path) == (503, "no: its disk is full\n")
    assert "kvnode_up 0.0\n" in site.page("/metrics")[1]


@pytest.mark.parametrize("path", ["/page", "/health", "/metric", "/metrics/live", "/favicon.ico"])
def test_unknown_path_returns_404_with_the_available_paths(site: Site, path: str) -> None:
    status, text = site.page(path)
    assert status == 404
    for route in ("/ ", "/metrics ", "/live ", "/ready "):
        assert f"\n  {route}" in text


def test_web_ui_files_have_a_strict_content_security_policy(site: Site) -> None:
    for path, start in (("/", "<!doctype html>"), ("/page.css", "/*"), ("/page.js", "//")):
        with closing(http.client.HTTPConnection(site.host, site.port, timeout=10)) as connection:
            connection.request("GET", path)
            answer = connection.getresponse()
            assert answer.read().decode().startswith(start)
            assert answer.headers["Content-Security-Policy"].startswith("default-src 'none'; ")
            assert answer.headers["X-Content-Type-Options"] == "nosniff"


def test_cluster_json_returns_503_while_the_node_is_starting_or_busy(
    site: Site,
) -> None:
    site.readiness._phase = "starting"
    site.readiness.begin("it opens its store")
    assert site.page("/cluster.json") == (503, "it opens its store\n")

    async def send_topology(epoch: int, _shows_keys: bool) -> bytes:
        if epoch == 7:
            raise TimeoutError
        return b"%d" % epoch

    site.server.cluster_json = send_topology
    assert site.page("/cluster.json") == (200, "-1")
    assert site.page("/cluster.json?epoch=3") == (200, "3")
    assert site.page("/cluster.json?epoch=-1") == (200, "-1")
    assert site.page("/cluster.json?epoch=" + "1" * 5_000) == (200, "-1")
    assert site.page("/cluster.json?epoch=7") == (503, "the node is too busy to respond\n")


def test_probes_are_answered_during_startup() -> None:
    with open_site() as site:
        site.readiness._phase = "starting"
        site.readiness.begin("it opens its store")
        site.server.metrics = tuple
        assert site.page("/live") == (200, "ok\n")
        assert site.page("/ready") == (503, "no: it opens its store\n")
        assert "kvnode_up 0.0\n" in site.page("/metrics")[1]


def test_a_port_that_is_taken_is_an_error(site: Site) -> None:
    with pytest.raises(ServeError, match=f"127.0.0.1:{site.port} .* in use"):
        HttpServer(address_below("127.0.0.1", site.port), Readiness())


def test_after_closing_the_port_is_free() -> None:
    with open_site() as site:
        site.page("/live")
    again = HttpServer(address_below("127.0.0.1", site.port), Readiness())
    again.close()


@pytest.mark.skipif(not socket.has_ipv6, reason="runs only with IPv6")
def test_http_port_works_over_ipv6() -> None:
    with open_site("::1") as site:
        assert site.page("/live") == (200, "ok\n")


def test_blocked_scrapes_are_limited_and_do_not_block_probes(site: Site) -> None:
    site.may_answer.clear()
    with ExitStack() as stack:
        for _ in range(4):
            waiting = http.client.HTTPConnection("127.0.0.1", site.port, timeout=10)
            stack.enter_context(closing(waiting))
            waiting.request("GET", "/metrics")
            assert site.asked.acquire(timeout=10)
        assert site.page("/metrics") == (503, "busy\n")
        assert site.page("/live") == (200, "ok\n")
        site.may_answer.set()
        assert waiting.getresponse().status == 200


def exchange(site: Site, method: str, path: str, headers: str = "") -> tuple[str, bytes]:
    """Return the head of a response in lower case, and all the bytes that follow it."""
    with socket.create_connection((site.host, site.port), 10) as connection:
        connection.sendall(f"{method} {path} HTTP/1.0\r\n{headers}\r\n".encode())
        with connection.makefile("rb") as response:
            head, _, body = response.read().partition(b"\r\n\r\n")
    return head.decode().lower() + "\r\n", body


def test_head_returns_the_status_and_length_of_get_without_a_body(site: Site) -> None:
    for path in (*site.server.routes, "/none"):
        get_head, get_body = exchange(site, "GET", path)
        head, body = exchange(site, "HEAD", path)
        assert body == b"", path
        assert head.splitlines()[0] == get_head.splitlines()[0]
        if path != "/metrics":  # its length changes between scrapes
            assert f"content-length: {len(get_body)}\r\n" in head


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "TRACE", "BREW"])
def test_other_methods_are_refused_with_the_allowed_ones(site: Site, method: str) -> None:
    for path in site.server.routes:
        head, _ = exchange(site, method, path)
        assert " 405 " in head.splitlines()[0], path
        assert "allow: get, head\r\n" in head


def test_a_scrape_chooses_its_format_and_compression(site: Site) -> None:
    wishes = "Accept: application/openmetrics-text; version=1.0.0\r\nAccept-Encoding: gzip\r\n"
    head, body = exchange(site, "GET", "/metrics", wishes)
    assert "content-type: application/openmetrics-text" in head
    assert gzip.decompress(body).endswith(b"# EOF\n")


def test_a_probe_is_answered_while_the_web_ui_waits_for_a_stalled_node(site: Site) -> None:
    async def never(_epoch: int, _shows_keys: bool) -> bytes:
        site.asked.release()
        return await asyncio.Future()

    site.server.cluster_json = never
    with closing(http.client.HTTPConnection(site.host, site.port, timeout=10)) as waiting:
        waiting.request("GET", "/cluster.json")
        assert site.asked.acquire(timeout=10)
        assert site.page("/live") == (200, "ok\n")
        assert site.page("/metrics")[0] == 200


def test_the_variables_of_other_web_servers_are_ignored(monkeypatch) -> None:
    monkeypatch.setenv("WEB_CONCURRENCY", "auto")
    with open_site() as site, closing(http.client.HTTPConnection(site.host, site.port)) as web:
        web.request("GET", "/nothing")
        assert web.getresponse().status == 404


def test_without_tls_the_key_browser_needs_a_loopback_port_and_host_header(site: Site) -> None:
    async def send_keys(_caller, _query):
        return 200, b"{}"

    def status(bound_to: str, **headers: str) -> int:
        request = Request("GET", "/keys.json", "", headers, bound_to, None)
        return asyncio.run(site.server.routes[request.path](request)).status

    assert site.page("/keys.json")[0] == 503, "the node is still starting"
    site.server.keys_json = send_keys
    assert site.page("/keys.json") == (200, "{}")
    for host in ("localhost", "127.0.0.1:8001", "[::1]:8001"):
        assert status("::1", host=host) == 200
        assert status("::", host=host) == status("192.0.2.1", host=host) == 403
    for host in ("kv.example:8001", "localhost.example", "127.0.0.1.example:8001", ""):
        assert status("127.0.0.1", host=host) == 403
    assert status("127.0.0.1") == 403


def test_without_tls_a_request_in_http_1_0_gets_no_keys(site: Site) -> None:
    """That is all that a `proxy_pass` of nginx has long shown of itself."""

    async def send_keys(_caller, _query):
        return 200, b"secret"

    site.server.keys_json = send_keys
    head, body = exchange(site, "GET", "/keys.json", "Host: localhost\r\n")
    assert (head.split()[1], b"secret" in body) == ("403", False)


@pytest.mark.parametrize(
    "header",
    [
        "Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "x-forwarded-proto", "X_Forwarded_For",
        "X-Real-IP", "Via", "True-Client-IP", "CF-Connecting-IP", "X-Cluster-Client-IP",
        "X-Envoy-External-Address", "X-Original-URI", "X-Amzn-Trace-Id", "CDN-Loop",
    ],
)  # fmt: skip
def test_without_tls_a_request_through_a_proxy_gets_no_keys(site: Site, header: str) -> None:
    async def send_keys(_caller, _query):
        return 200, b"secret"

    async def send_overview(_epoch, shows_keys):
        return b"secret" if shows_keys else b"overview"

    def get(path: str, headers: dict[str, str]) -> tuple[int, bool]:
        with closing(http.client.HTTPConnection(site.host, site.port, timeout=10)) as web:
            web.request("GET", path, headers=headers)
            response = web.getresponse()
            return response.status, b"secret" in response.read()

    site.server.keys_json, site.server.cluster_json = send_keys, send_overview
    browser = dict.fromkeys(("Sec-Fetch-Site", "Referer", "Origin", "X-Requested-With"), "a")
    assert get("/keys.json", browser) == get("/cluster.json", browser) == (200, True)
    assert get("/keys.json", {header: ""}) == (403, False)
    for path in ("/cluster.json", "/metrics", "/live"):
        assert get(path, {header: "192.0.2.1"}) == (200, False)
