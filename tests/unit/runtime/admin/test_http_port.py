"""The connections of the HTTP port, in plaintext and with TLS: limits, bad input and logins."""

from __future__ import annotations

import logging
import socket
import struct
import threading
from base64 import b64encode
from contextlib import ExitStack, suppress

import pytest
from argon2 import PasswordHasher

from kvnode.core.ring.rights import Right, Role, User
from kvnode.runtime.access.certificates import Certificates
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.admin.http import HttpServer
from kvnode.runtime.admin.readiness import Readiness
from kvnode.runtime.settings.toml import HTTP_PORT_OFFSET
from kvproto.transport.tls import TLS
from tests.support.certificates import Authority
from tests.support.processes.nodes import free_base

pytestmark = pytest.mark.slow

PATIENT_S = 20.0
LIVE = b"GET /live HTTP/1.0\r\n\r\n"
UNFINISHED_HANDSHAKE = b"\x16\x03\x01\x20\x00\x01"
CHEAP_HASH = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash("secret")
USERS = {"ada": User(name="ada", rights=(Right(Role.READ),), password=CHEAP_HASH)}


class Port:
    """An HTTP port on loopback, with TLS if it is given an authority."""

    def __init__(self, authority):
        self.authority = authority
        self.gate = authority and Gate(Certificates(authority.folder, "n1"), USERS.get)
        self.number = free_base(1)
        address = f"127.0.0.1:{self.number - HTTP_PORT_OFFSET}"
        self.server = HttpServer(address, Readiness(), gate=self.gate)

    def tcp(self):
        return socket.create_connection(("127.0.0.1", self.number), PATIENT_S)

    def connect(self, *certificate):
        if self.gate is None:
            return self.tcp()
        context = TLS(self.authority.ca, *certificate).context()
        return context.wrap_socket(self.tcp(), server_hostname="127.0.0.1")

    def exchange(self, request, *certificate):
        with self.connect(*certificate) as connection:
            connection.sendall(request)
            return read_to_end(connection)


def read_to_end(connection):
    received = b""
    with suppress(ConnectionError):
        while data := connection.recv(1 << 16):
            received += data
    return received


def status(response):
    return int(response.split()[1])


def metrics_as(password):
    login = b"Authorization: Basic %s\r\n" % b64encode(b"ada:" + password)
    return b"GET /metrics HTTP/1.0\r\n" + login + b"\r\n"


def opened(authority):
    port = Port(authority)
    yield port
    port.server.close()


@pytest.fixture
def plain():
    yield from opened(None)


@pytest.fixture
def secured(tmp_path):
    authority = Authority(tmp_path)
    authority.node("n1", "127.0.0.1")
    yield from opened(authority)


@pytest.fixture(params=["plain", "secured"])
def port(request):
    return request.getfixturevalue(request.param)


def test_unfinished_handshakes_start_no_threads(secured):
    before = set(threading.enumerate())
    with ExitStack() as stack:
        for _ in range(60):
            stack.enter_context(secured.tcp()).sendall(UNFINISHED_HANDSHAKE)
        assert status(secured.exchange(LIVE)) == 200
        assert set(threading.enumerate()) <= before


def test_a_request_with_a_megabyte_of_headers_is_cut_off(port):
    header = b"Cookie: " + b"x" * 16_000 + b"\r\n"
    with port.connect() as connection:
        with suppress(OSError):
            connection.sendall(b"GET /live HTTP/1.0\r\n" + header * 64 + b"\r\n")
        with suppress(OSError):
            assert read_to_end(connection) == b""
    assert status(port.exchange(b"GET /live HTTP/1.0\r\n" + header * 2 + b"\r\n")) == 200


def test_a_client_that_keeps_sending_single_bytes_is_cut_off(port, monkeypatch):
    monkeypatch.setattr("kvnode.runtime.access.unauthenticated.DEADLINE_S", 0.2)
    with port.tcp() as connection:
        connection.settimeout(0.02)
        connection.sendall(b"GET /" if port.gate is None else UNFINISHED_HANDSHAKE)
        with suppress(ConnectionError):
            for _ in range(1_000):
                with suppress(TimeoutError):
                    connection.sendall(b"x")
                    assert connection.recv(1) == b""
                    return
            pytest.fail("the connection is still open")


def test_a_request_with_thousands_of_headers_is_refused(port):
    assert status(port.exchange(b"GET /live HTTP/1.0\r\n" + b"a:\r\n" * 100 + b"\r\n")) == 200
    assert status(port.exchange(b"GET /live HTTP/1.0\r\n" + b"a:\r\n" * 3_000 + b"\r\n")) == 400


def test_idle_connections_make_room_for_a_probe(port, monkeypatch):
    monkeypatch.setattr("kvnode.runtime.access.unauthenticated.CONNECTIONS_MAX", 8)
    monkeypatch.setattr("kvnode.runtime.access.unauthenticated.DEADLINE_S", 600)
    with ExitStack() as stack:
        idle = [stack.enter_context(port.tcp()) for _ in range(20)]
        assert status(port.exchange(LIVE)) == 200
        assert [read_to_end(each) for each in idle[:13]] == [b""] * 13
        assert port.server.unauthenticated.evictions == 13
        port.server.close()
        assert port.server.unauthenticated.connections == 0
        assert port.server.unauthenticated.buffered_bytes == 0


def test_idle_connections_do_not_evict_an_authenticated_scrape(secured, monkeypatch):
    monkeypatch.setattr("kvnode.runtime.access.unauthenticated.CONNECTIONS_MAX", 2)
    has_begun, may_end = threading.Event(), threading.Event()

    def slow_figures():
        has_begun.set()
        assert may_end.wait(PATIENT_S)
        return ()

    secured.server.metrics = slow_figures
    with ExitStack() as stack:
        scrape = stack.enter_context(secured.connect())
        scrape.sendall(metrics_as(b"secret"))
        assert has_begun.wait(PATIENT_S)
        idle = [stack.enter_context(secured.tcp()) for _ in range(3)]
        assert read_to_end(idle[0]) == b""
        may_end.set()
        assert status(read_to_end(scrape)) == 200


def test_a_client_that_shuts_down_its_sending_side_gets_the_response(plain):
    with plain.tcp() as connection:
        connection.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        connection.shutdown(socket.SHUT_WR)
        assert b"kvnode_up 0.0\n" in read_to_end(connection)


def test_a_connection_carries_one_request(port):
    response = port.exchange(b"GET /live HTTP/1.1\r\nHost: localhost\r\n\r\n" * 3)
    assert response.count(b"HTTP/1.1 200 OK") == 1
    assert b"connection: close\r\n" in response.lower()


def test_malformed_requests_and_resets_are_not_logged(plain, caplog, capfd):
    bad_body = b" /live HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nno size\r\n"
    with caplog.at_level(logging.INFO):
        for request in (
            b"\x16\x03\x01",
            b"nonsense\r\n\r\n",
            b"GET" + bad_body,
            b"HEAD" + bad_body,
        ):
            assert status(plain.exchange(request)) == 400
        for request in (b"", b"G", LIVE, b"GET /metrics HTTP/1.0\r\n\r\n"):
            with plain.tcp() as connection:
                connection.sendall(request)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert status(plain.exchange(LIVE)) == 200
        plain.server.close()
    assert (caplog.text, capfd.readouterr().err) == ("", "")


def test_plaintext_on_a_secured_port_gets_an_explanation_and_is_counted(secured):
    with secured.tcp() as connection:
        connection.sendall(LIVE)
        assert read_to_end(connection).endswith(b"\r\n\r\nthis port speaks HTTPS\n")
    assert secured.gate.refused == 1


def test_a_certificate_or_a_password_authenticates(secured):
    anonymous = b"GET /metrics HTTP/1.0\r\n\r\n"
    assert status(secured.exchange(anonymous, *secured.authority.user("ada"))) == 200
    assert status(secured.exchange(metrics_as(b"secret"))) == 200
    for request in (anonymous, metrics_as(b"wrong")):
        response = secured.exchange(request)
        assert status(response) == 401
        assert b'www-authenticate: basic realm="kvnode"' in response.lower()


def test_a_forwarding_header_does_not_change_the_logged_address(secured, caplog):
    secured.exchange(b"GET /metrics HTTP/1.0\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n")
    assert "unknown_caller from=127.0.0.1 " in caplog.text


def test_a_renewed_certificate_is_used_for_the_next_connection(secured):
    with secured.connect() as connection:
        old = connection.getpeercert()["serialNumber"]
    secured.authority.node("n1", "127.0.0.1", days=200)
    with secured.connect() as connection:
        assert connection.getpeercert()["serialNumber"] != old
