"""Checks that a certificate will be accepted, and names the cause if it will not.

A node runs these checks at start and at every reload, and `kvnode certs` runs them on every file it
lists. The verdict comes from a TLS handshake in memory, so it is the verdict that a peer with the
same ca.crt reaches: it covers signatures, intermediates, dates, key usages and host names. The
certificates are also parsed, to explain the common mistakes and to find the expiry dates.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvproto.transport.tls import NODE_URI, USER_URI, load, node_name, read_file

_HOSTNAME_MISMATCH = 62
"""OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH."""
_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
_USAGES = {
    ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth",
    ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth",
}


@dataclass(frozen=True, slots=True)
class Expiry:
    """When a certificate stops being accepted.

    Attributes:
        certificate: The end of its own validity.
        authority: The earliest end among the authorities above it, intermediates included.
    """

    certificate: datetime
    authority: datetime


def check(files: Sequence[Path], uri: str) -> Expiry:
    """Check that a certificate and its key prove an identity.

    Args:
        files: The trusted authorities, the certificate with its intermediates, and the key.
        uri: The identity, such as `kvnode://node/n1`.

    Raises:
        OSError: A file cannot be read.
        ValueError: The certificate would be refused. The message names the file and the cause.
    """
    authority_file, file, _ = files
    leaf, *intermediates = read_certificates(file)
    trusted = read_certificates(authority_file)
    issuers = _issuers(leaf, [*trusted, *intermediates])
    is_node = uri.startswith(NODE_URI)
    check_identity(file, leaf, uri)
    if not any(each in trusted for each in (leaf, *issuers)):
        issuer = (leaf, *issuers)[-1].issuer.rfc4514_string()
        raise ValueError(
            f"{file} is signed by another authority ({issuer}) than those in {authority_file}, or "
            "an intermediate certificate is missing from it"
        )
    _check_dates(str(file), leaf)
    for each in issuers:
        _check_dates(
            f"a CA certificate in the chain of {file} ({each.subject.rfc4514_string()})", each
        )
    _check_usages(file, leaf, is_node=is_node)
    host = node_name(uri.removeprefix(NODE_URI)) if is_node else None
    try:
        _handshake(files, host)
    except ssl.SSLError as error:
        why = getattr(error, "verify_message", None) or error.reason or str(error)
        if getattr(error, "verify_code", None) == _HOSTNAME_MISMATCH:
            raise ValueError(
                f"{file} lacks the DNS name {host}, by which other nodes recognize this node"
            ) from error
        raise ValueError(f"{file} is refused in a TLS handshake: {why}") from error
    ends = min(each.not_valid_after_utc for each in issuers or [leaf])
    return Expiry(leaf.not_valid_after_utc, ends)


def covers(files: Sequence[Path], host: str) -> bool:
    """Return whether a client that dials `host` accepts a node certificate that passed `check`."""
    try:
        _handshake(files, host)
    except (OSError, ValueError):
        return False
    return True


def check_identity(file: Path, certificate: x509.Certificate, uri: str) -> None:
    """Raise ValueError unless the certificate from `file` belongs to `uri`."""
    if len(uris := _identities(certificate)) > 1:
        raise ValueError(f"{file} has more than one identity: {', '.join(map(describe, uris))}")
    found = identity(certificate)
    if not found:
        raise ValueError(f"{file} lacks the URI {uri} among its subject alternative names")
    if found != uri:
        raise ValueError(f"{file} belongs to {describe(found)}, not to {describe(uri)}")


def identity(certificate: x509.Certificate) -> str:
    """Return the URI of the node or user that a certificate names, or "" if it names neither.

    If it names several, return the first. `check_identity` rejects such a certificate.
    """
    return next(iter(_identities(certificate)), "")


def _identities(certificate: x509.Certificate) -> list[str]:
    uris = alternative_names(certificate).get_values_for_type(x509.UniformResourceIdentifier)
    return [uri for uri in dict.fromkeys(uris) if uri.startswith((NODE_URI, USER_URI))]


def describe(uri: str) -> str:
    """Return an identity in words, such as "node n1"."""
    if uri.startswith(NODE_URI):
        return f"node {uri.removeprefix(NODE_URI)}"
    return f"user {uri.removeprefix(USER_URI)}"


def alternative_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    """Return the subject alternative names of a certificate, which may be none."""
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return x509.SubjectAlternativeName([])


def read_certificates(file: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file holds no certificate.
    """
    found = []
    for block in _PEM.findall(read_file(file)):
        # A bundle may hold old roots that OpenSSL accepts and this stricter parser does not.
        with suppress(ValueError, x509.InvalidVersion, x509.DuplicateExtension):
            certificate = x509.load_pem_x509_certificate(block)
            # Force the lazy parsing of X.509 extensions, so that errors surface here.
            alternative_names(certificate)
            found.append(certificate)
    if not found:
        raise ValueError(f"{file} is not a certificate in PEM format")
    return found


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether `issuer` signed `certificate`."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _issuers(leaf: x509.Certificate, known: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return a certificate's chain of issuers, as far as they are among the `known`
    certificates.
    """
    chain, now = [leaf], datetime.now(UTC)
    while not is_issued_by(chain[-1], chain[-1]):
        found = [each for each in known if each not in chain and is_issued_by(chain[-1], each)]
        if not found:
            break
        # A CA that was renewed with the same key can appear twice. Prefer a certificate that is
        # already valid, and then the one that expires last.
        chain.append(
            max(found, key=lambda one: (one.not_valid_before_utc <= now, one.not_valid_after_utc))
        )
    return chain[1:]


def _check_dates(name: str, certificate: x509.Certificate) -> None:
    now = datetime.now(UTC)
    if certificate.not_valid_after_utc < now:
        raise ValueError(f"{name} has expired, on {certificate.not_valid_after_utc:%Y-%m-%d}")
    if certificate.not_valid_before_utc > now:
        raise ValueError(
            f"{name} is not valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC, "
            "which is in the future by this machine's clock"
        )


def _check_usages(file: Path, leaf: x509.Certificate, *, is_node: bool) -> None:
    try:
        usages = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return  # Without the extension, every usage is allowed.
    for usage in _USAGES if is_node else (ExtendedKeyUsageOID.CLIENT_AUTH,):
        if usage not in usages:
            raise ValueError(f"{file} lacks the extended key usage {_USAGES[usage]}")


def _handshake(files: Sequence[Path], host: str | None) -> None:
    """Run an in-memory TLS handshake in which both ends use the same certificate.

    Without `host`, the certificate is verified only as a client certificate.
    """
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load(server, files)
    load(client, files)
    server.verify_mode = ssl.CERT_REQUIRED
    if host is None:
        client.check_hostname = False
        client.verify_mode = ssl.CERT_NONE
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    waiting = [
        client.wrap_bio(to_client, to_server, server_hostname=host),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    while waiting:
        end = waiting.pop(0)
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            if not to_server.pending and not to_client.pending:
                raise
            waiting.append(end)
