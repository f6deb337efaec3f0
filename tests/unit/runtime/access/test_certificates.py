"""A node's certificate: validation, reloading and expiry alarms."""

from __future__ import annotations

import logging
import re
import shutil
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvnode.runtime.access.certificates import Certificates, holder_of
from kvnode.runtime.settings.toml import ServeError
from kvproto.transport.tls import TLS
from tests.support.certificates import Authority, encrypt
from tests.support.openssl import OwnAuthority, mount_secret, needs_openssl
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

URI, DNS = x509.UniformResourceIdentifier("kvnode://node/n1"), x509.DNSName("n1.node.kvnode")
DAY_S = 86_400


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def test_node_does_not_start_with_a_missing_or_expired_certificate(authority):
    with pytest.raises(ServeError, match=r"n1\.crt cannot be read.*`kvnode certs`"):
        Certificates(authority.folder, "n1")
    authority.node("n1", "127.0.0.1", days=-1)
    with pytest.raises(ServeError, match=r"n1\.crt has expired, on 20"):
        Certificates(authority.folder, "n1")


class InTwentyDays(datetime):
    @classmethod
    def now(cls, tz=None):
        return datetime.now(tz) + timedelta(days=20)


def test_expiring_certificate_raises_one_alarm_per_day(authority, caplog, monkeypatch):
    authority.node("n1", "127.0.0.1", days=10)
    certificates = Certificates(authority.folder, "n1")
    assert 9 * 86_400 < certificates.seconds_left() < 10 * 86_400
    for now in (0.0, 3_600.0, 90_000.0):
        certificates.poll(now)
    reported = [each for each in caplog.records if each.levelno == logging.ERROR]
    assert len(reported) == 2
    assert "certificate_ends_soon" in caplog.text
    monkeypatch.setattr("kvnode.runtime.access.certificates.datetime", InTwentyDays)
    certificates.poll(200_000.0)
    assert "certificate_has_expired" in caplog.text
    authority.node("n1", "127.0.0.1", days=90)
    caplog.clear()
    certificates.poll(400_000.0)
    assert "alarm" not in caplog.text


def test_holder_of_reads_the_node_or_user_from_the_certificate():
    ada = {"subjectAltName": (("DNS", "n1"), ("URI", "kvnode://user/ada"))}
    assert holder_of(ada) == ("", "ada")
    assert holder_of({"subjectAltName": (("URI", "kvnode://node/n1"),)}) == ("n1", "")
    assert holder_of({"subjectAltName": (("DNS", "n1"),)}) == ("", "")
    assert holder_of(None) == ("", "")


def rewrite(file: Path, *extensions: x509.ExtensionType, starts_s=-3 * DAY_S, ends_s=90 * DAY_S):
    """Sign a certificate again with other dates, and with these extensions replaced."""
    old, now = x509.load_pem_x509_certificate(file.read_bytes()), datetime.now(UTC)
    builder = (
        x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), serial_number=1)
        .not_valid_before(now + timedelta(seconds=starts_s))
        .not_valid_after(now + timedelta(seconds=ends_s))
    )
    replaced = {each.oid: each for each in extensions}
    for each in old.extensions:
        builder = builder.add_extension(replaced.get(each.oid, each.value), each.critical)
    key = serialization.load_pem_private_key(file.with_name("ca.key").read_bytes(), None)
    file.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def install(folder: Path, files: tuple[Path, ...]) -> None:
    for file in files:
        shutil.copy(file, folder / f"n1{file.suffix}")


def connect(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[bytes, bytes | None]:
    """Return the certificates that the server and the client present to each other."""

    def accept() -> bytes | None:
        with server.wrap_socket(far, server_side=True) as end:
            return end.getpeercert(binary_form=True)

    near, far = socket.socketpair()
    with near, far, ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(accept)
        with client.wrap_socket(near, server_hostname="n1.node.kvnode") as end:
            return end.getpeercert(binary_form=True), accepted.result()


def metrics(certificates: Certificates) -> dict[str, float]:
    return {name: value for _, name, _, value in certificates.metrics()}


FAULTS = {
    "belongs to node n2, not to node n1": lambda ca: install(ca.folder, ca.node("n2")),
    "belongs to user ada, not to node n1": lambda ca: install(ca.folder, ca.user("ada")),
    "lacks the URI kvnode://node/n1": lambda ca: rewrite(
        ca.folder / "n1.crt", x509.SubjectAlternativeName([DNS])
    ),
    "lacks the DNS name n1.node.kvnode": lambda ca: rewrite(
        ca.folder / "n1.crt", x509.SubjectAlternativeName([URI, x509.DNSName("localhost")])
    ),
    "lacks the extended key usage clientAuth": lambda ca: rewrite(
        ca.folder / "n1.crt", x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    ),
    "is signed by another authority": lambda ca: install(
        ca.folder, Authority(ca.folder / "other").node("n1")
    ),
    "n1.key is not the key of": lambda ca: install(ca.folder, ca.node("n2")[1:]),
    "n1.key is encrypted": lambda ca: encrypt(ca.folder / "n1.key"),
    "n1.key is not a private key": lambda ca: (ca.folder / "n1.key").write_text(""),
    "n1.key cannot be read": lambda ca: (ca.folder / "n1.key").unlink(),
    "n1.crt is not a certificate": lambda ca: (ca.folder / "n1.crt").write_text("-----BEGIN"),
    "ca.crt is not a certificate": lambda ca: ca.ca.write_text(""),
    "n1.crt has expired": lambda ca: ca.node("n1", days=-1),
    "n1.crt is not valid before": lambda ca: rewrite(ca.folder / "n1.crt", starts_s=DAY_S),
    "authority. has expired": lambda ca: rewrite(ca.ca, ends_s=-DAY_S),
    "is refused in a TLS handshake": lambda ca: rewrite(ca.ca, x509.BasicConstraints(False, None)),
}


@pytest.mark.parametrize("cause", FAULTS)
def test_a_node_does_not_start_with_a_bad_certificate_and_names_the_cause(authority, cause):
    authority.node("n1")
    FAULTS[cause](authority)
    with pytest.raises(ServeError, match=cause):
        Certificates(authority.folder, "n1")


@pytest.mark.parametrize("cause", FAULTS)
def test_a_bad_certificate_at_reload_raises_one_alarm_and_is_not_used(authority, cause, caplog):
    files = [authority.ca, *authority.node("n1")]
    good = {file: file.read_bytes() for file in files}
    certificates = Certificates(authority.folder, "n1")
    first, _ = connect(certificates.for_streams(), certificates.as_client.context())
    FAULTS[cause](authority)
    for now in (0.0, 5.0):
        certificates.poll(now)
    for server in (certificates.for_streams(), certificates.for_pages()):
        assert connect(server, certificates.as_client.of_node("n1").context()) == (first, first)
    (alarm,) = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert re.search(f"^alarm certificate_unusable why=.*{cause}", alarm)
    assert metrics(certificates)["certificate_reload_failed"] == 1
    for file, content in good.items():
        file.write_bytes(content)
    assert metrics(certificates)["certificate_reload_failed"] == 0


def test_the_expiry_is_that_of_the_certificate_in_use(authority):
    authority.node("n1", days=10)
    certificates = Certificates(authority.folder, "n1")
    install(authority.folder, authority.node("n2", days=300)[:1])
    assert round(certificates.seconds_left() / DAY_S) == 10
    authority.node("n1", days=200)
    assert round(certificates.seconds_left() / DAY_S) == 200


def test_a_certificate_that_becomes_valid_is_loaded_without_another_change(authority):
    file, _ = authority.node("n1", days=10)
    certificates = Certificates(authority.folder, "n1")
    rewrite(file, starts_s=2)
    until(lambda: certificates.poll(0.0) or round(certificates.seconds_left() / DAY_S) == 90)


def test_the_expiry_of_the_authority_is_watched_but_not_that_of_an_unused_one(authority, caplog):
    authority.node("n1")
    unused = Authority(authority.folder / "other")
    rewrite(unused.ca, ends_s=DAY_S)
    rewrite(authority.ca, ends_s=20 * DAY_S)
    authority.ca.write_bytes(unused.ca.read_bytes() + authority.ca.read_bytes())
    certificates = Certificates(authority.folder, "n1")
    certificates.poll(0.0)
    assert "alarm authority_ends_soon" in caplog.text
    assert round(metrics(certificates)["authority_seconds_left"] / DAY_S) == 20


def test_a_certificate_without_the_nodes_address_causes_a_warning(authority, caplog):
    authority.node("n1", "10.0.0.1")
    Certificates(authority.folder, "n1", "10.0.0.1").poll(0.0)
    assert "certificate_lacks_address" not in caplog.text
    Certificates(authority.folder, "n1", "10.0.0.2").poll(0.0)
    assert "certificate_lacks_address" in caplog.text


@pytest.mark.parametrize("group", ["X25519", "prime256v1"])
def test_nodes_and_clients_agree_on_either_key_exchange_group(authority, group):
    authority.node("n1")
    certificates, other = (Certificates(authority.folder, "n1") for _ in range(2))
    narrow_client, narrow_server = TLS(authority.ca).context(), other.for_streams()
    try:
        narrow_client.set_ecdh_curve(group)
    except ssl.SSLError:
        if group != "X25519":
            raise
        pytest.skip("runs only on a Python that can restrict a context to X25519")
    narrow_server.set_ecdh_curve(group)
    assert connect(certificates.for_streams(), narrow_client)[0]
    assert connect(certificates.for_pages(), narrow_client)[0]
    assert connect(narrow_server, TLS(authority.ca).context())[0]


@needs_openssl
def test_a_chain_may_end_at_the_root_or_at_a_trusted_intermediate(tmp_path):
    own, secret = OwnAuthority(tmp_path / "own"), tmp_path / "secret"
    chain, key = (file.read_bytes() for file in own.node("n1"))
    root, intermediate = own.ca.read_bytes(), (own.folder / "issuer.crt").read_bytes()
    for trusted in (root, intermediate):
        mount_secret(secret, trusted, chain, key)
        assert round(metrics(Certificates(secret, "n1"))["authority_seconds_left"] / DAY_S) == 1_825
    mount_secret(secret, root, chain.removesuffix(intermediate), key)
    with pytest.raises(ServeError, match="an intermediate certificate is missing"):
        Certificates(secret, "n1")
