"""Tests of the TLS transport, and of the errors on both sides of a failed handshake."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import Callable

import pytest

from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.tls import TLS, load
from kvproto.transport.tls_transport import HANDSHAKE, NO_TLS, TlsTransport
from tests.support.certificates import Authority

HOST = "node.example.org"


class Wire(asyncio.Transport):
    """A fake socket transport that buffers writes until the test delivers them."""

    def __init__(self) -> None:
        super().__init__({"socket": "the socket"})
        self.sent = b""
        self.is_over = self.is_paused = False

    def write(self, data: bytes) -> None:
        self.sent += data

    def close(self) -> None:
        self.is_over = True

    abort = write_eof = close

    def can_write_eof(self) -> bool:
        return True

    def is_closing(self) -> bool:
        return self.is_over

    def pause_reading(self) -> None:
        self.is_paused = True

    def get_write_buffer_size(self) -> int:
        return len(self.sent)


class Talker(asyncio.Protocol):
    """A fake application protocol."""

    def __init__(self) -> None:
        self.heard = b""
        self.told: list[int] = []
        self.lost: Exception | None = None

    def data_received(self, data: bytes) -> None:
        self.heard += data
        self.told.append(len(data))

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = exc


class End:
    """One TLS transport with its fake socket and application protocol."""

    def __init__(self, context: ssl.SSLContext, host: str | None) -> None:
        self.wire, self.talker = Wire(), Talker()
        self.tls = TlsTransport(self.talker, context, host=host)
        self.tls.connection_made(self.wire)


def carry(one: End, other: End, cut: Callable[[int], int] = lambda size: size) -> None:
    """Deliver both ends' output in fragments, until neither writes any more."""
    while one.wire.sent or other.wire.sent:
        for source, sink in ((one, other), (other, one)):
            while source.wire.sent:
                size = max(1, cut(len(source.wire.sent)))
                piece, source.wire.sent = source.wire.sent[:size], source.wire.sent[size:]
                sink.tls.data_received(piece)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("certs"))


def served(authority: Authority, name: str = "n1", **more: object) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load(context, [authority.ca, *authority.node(name, HOST, **more)])
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


def pair(
    server: ssl.SSLContext, client: TLS, *, host: str = HOST, cut: Callable[[int], int] = int
) -> tuple[End, End]:
    near, far = End(client.context(), host), End(server, None)
    carry(near, far, cut)
    return near, far


def test_data_arrives_whole_and_in_order_however_it_is_split(authority):
    rng = random.Random(7)
    near, far = End(TLS(authority.ca).context(), HOST), End(served(authority), None)
    near.tls.write(b"early")  # before the handshake has completed
    reported = [rng.randbytes(size) for size in (0, 1, 100, 16_384, 70_000, 1_000_000)]
    carry(near, far, lambda size: rng.randrange(1, size + 1))
    assert far.talker.heard == b"early"
    for data in reported:
        near.tls.write(data)
        far.tls.writelines([data, b"|", data])
    carry(near, far, lambda size: rng.randrange(1, min(size, 40_000) + 1))
    assert far.talker.heard == b"early" + b"".join(reported)
    assert near.talker.heard == b"".join(data + b"|" + data for data in reported)


def test_first_byte_identifies_a_tls_client(authority):
    near = End(TLS(authority.ca).context(), HOST)
    assert near.wire.sent[0] == HANDSHAKE


def test_each_side_can_read_the_peers_certificate(authority):
    cert, key = authority.user("ada")
    near, far = pair(served(authority), TLS(authority.ca, cert, key))
    assert ("URI", "kvnode://node/n1") in near.tls.get_extra_info("peercert")["subjectAltName"]
    assert ("URI", "kvnode://user/ada") in far.tls.get_extra_info("peercert")["subjectAltName"]
    near, far = pair(served(authority), TLS(authority.ca))
    assert far.tls.get_extra_info("peercert") is None
    assert far.tls.get_extra_info("socket") == "the socket"


def test_close_is_seen_by_the_peer(authority):
    near, far = pair(served(authority), TLS(authority.ca))
    near.tls.write(b"last words")
    near.tls.close()
    carry(near, far)
    assert far.talker.heard == b"last words"
    assert far.wire.is_over


def test_an_end_that_stays_open_can_reply_after_the_peer_has_ended_its_output(authority):
    near, far = pair(served(authority), TLS(authority.ca))
    far.talker.eof_received = lambda: True
    near.tls.close()
    carry(near, far)
    assert far.tls.eof_received()
    assert not far.wire.is_over
    far.tls.write(b"reply")
    near.tls.data_received(far.wire.sent)
    assert near.talker.heard == b"reply"


def told(end: End) -> tuple[Code, str]:
    """Return the status that an end reports after its connection has closed."""
    end.tls.connection_lost(None)
    assert isinstance(end.talker.lost, StreamEnded), end.talker.lost
    return end.talker.lost.status[:2]


def test_wrong_host_name_is_reported_on_both_sides(authority):
    near, far = pair(served(authority), TLS(authority.ca), host="other.example.org")
    assert "not valid for 'other.example.org'" in told(near)[1]
    assert told(far) == (
        Code.UNAUTHENTICATED,
        "the peer rejected our certificate: it was issued for a different name",
    )
    assert near.wire.is_over


def test_node_certificate_is_verified_by_id_regardless_of_address(authority):
    tls = TLS(authority.ca)
    near, _ = pair(served(authority), tls, host=tls.of_node("n1").host)
    assert near.tls.get_extra_info("peercert")
    near, _ = pair(served(authority), tls, host=tls.of_node("n2").host)
    assert "not valid for 'n2.node.kvnode'" in told(near)[1]


def test_expired_certificate_is_reported_on_both_sides(authority):
    near, far = pair(served(authority, "old", days=-1), TLS(authority.ca))
    assert "certificate has expired" in told(near)[1]
    assert "it has expired" in told(far)[1]


def test_a_client_with_a_foreign_or_expired_certificate_learns_why(authority, tmp_path):
    stranger = Authority(tmp_path)
    near, far = pair(served(authority), TLS(authority.ca, *stranger.user("ada")))
    assert told(near)[0] is Code.UNAUTHENTICATED
    assert "does not trust the issuing authority" in told(near)[1]
    assert "certificate was rejected" in told(far)[1]
    near, far = pair(served(authority), TLS(authority.ca, *authority.user("late", days=-1)))
    assert "rejected our certificate: it has expired" in told(near)[1]
    assert "certificate has expired" in told(far)[1]


def test_node_of_another_authority_is_rejected(authority, tmp_path):
    near, far = pair(served(Authority(tmp_path)), TLS(authority.ca))
    assert "certificate was rejected" in told(near)[1]
    assert "rejected our certificate" in told(far)[1]


def test_old_versions_are_refused_on_both_sides(authority):
    old = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    old.load_verify_locations(authority.ca)
    with pytest.warns(DeprecationWarning, match="TLSv1_1"):
        old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_1
    old.set_ciphers("ALL:@SECLEVEL=0")
    near, far = End(old, HOST), End(served(authority), None)
    carry(near, far)
    assert "older than 1.2" in told(far)[1]
    assert "none of our TLS versions" in told(near)[1]


def test_plaintext_peer_is_reported_as_not_using_tls(authority):
    near = End(TLS(authority.ca).context(), HOST)
    near.tls.data_received(NO_TLS)
    assert told(near) == (Code.FAILED_PRECONDITION, "the peer does not use TLS")


def test_lost_connection_is_reported_with_its_original_error(authority):
    near, _ = pair(served(authority), TLS(authority.ca))
    lost = OSError("gone")
    near.tls.connection_lost(lost)
    assert near.talker.lost is lost


def test_bytes_after_a_bad_record_are_not_kept(authority):
    far = End(served(authority), None)
    far.tls.data_received(b"\x16\x03\x01\x00\x04\xff\x00\x00\x00")
    far.tls.data_received(bytes(100_000))
    assert far.wire.is_over
    assert far.tls._in.pending == 0
