"""The cluster's own certificate authority: its keys, and the certificates that it signs.

    ca.key          the key that signs; it stays where it was created
    ca.next.key     the key of the next authority, during a rotation
    certs/ca.crt    every authority that nodes and clients trust
    certs/<name>.crt, <name>.key    a node or a user, identified by a URI (kvproto.transport.tls)

Each file is replaced atomically, and files are written in such an order that running an interrupted
command again completes it. New keys are readable only by their owner. A renewed certificate keeps
its key, so the two files match at every moment. kvnode.cli.access.certs decides who needs which
certificate. See RFC 5280.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import TypeAlias

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvnode.cli.errors import CommandError
from kvnode.runtime.access.certificate_checks import (
    alternative_names,
    is_issued_by,
    read_certificates,
)
from kvnode.storage.durable import make_folder, remove_file, write_file
from kvproto.transport.tls import AUTHORITY, AUTHORITY_KEY, NODE_URI, USER_URI, node_name, read_file

KEY, NEXT_KEY = AUTHORITY_KEY, "ca.next.key"
OWN_DAYS = 3_650
"""The lifetime of the certificate authority's own certificate, in days."""
_BACKDATING = timedelta(hours=1)
"""How long before its creation a certificate becomes valid, to allow for clock skew."""
_LOCAL = ("localhost", "127.0.0.1", "::1")
_BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)

Key: TypeAlias = (
    ec.EllipticCurvePrivateKey
    | rsa.RSAPrivateKey
    | ed25519.Ed25519PrivateKey
    | ed448.Ed448PrivateKey
)


@dataclass(frozen=True, slots=True)
class Holder:
    """The node or user that a certificate is for.

    Attributes:
        name: The name of its files, without the extension.
        uri: Its identity.
        hosts: The names and addresses at which it is reached. A user has none.
    """

    name: str
    uri: str
    hosts: tuple[str, ...] = ()

    @property
    def is_node(self) -> bool:
        """Whether the certificate is for a node rather than a user."""
        return self.uri.startswith(NODE_URI)


def node(name: str, hosts: Iterable[str]) -> Holder:
    """Return the certificate holder for a node that is reached at these hosts."""
    return Holder(name, NODE_URI + name, tuple(dict.fromkeys((node_name(name), *hosts))))


def user(name: str) -> Holder:
    """Return the certificate holder for a user."""
    return Holder(name, USER_URI + name)


@dataclass(frozen=True, slots=True)
class Signer:
    """The key of an authority, and its certificate in ca.crt."""

    key: Key
    certificate: x509.Certificate


class Authority:
    """The authority of a cluster directory.

    Methods raise CommandError for a step that is not possible, and OSError or ValueError, with the
    file's name, for a file that cannot be used.

    Args:
        home: The directory with ca.key.
        certs: The directory with the certificates.
    """

    def __init__(self, home: Path, certs: Path) -> None:
        self.key_file, self.next_key_file = home / KEY, home / NEXT_KEY
        self.file = certs / AUTHORITY
        self._certs = certs

    def create(self, cluster: str) -> None:
        """Create the certificate authority: write ca.crt, and generate ca.key unless it exists."""
        make_folder(self._certs)
        own = _self_signed(_key_or_new(self.key_file), f"{cluster} authority")
        write_file(self.file, _pem(own), mode=0o644)

    def files(self, name: str) -> list[Path]:
        """Return ca.crt, and the certificate and key with this name."""
        return [self.file, self._certs / f"{name}.crt", self._certs / f"{name}.key"]

    def signer(self, key_file: Path | None = None) -> Signer:
        """Load a CA's private key (by default ca.key), and find its certificate in ca.crt."""
        key_file = key_file or self.key_file
        if not key_file.exists():
            raise CommandError(
                f"{key_file} does not exist: the CA's private key is on the machine where "
                "`kvnode certs` was first run, or with your own CA"
            )
        key = _read_key(key_file)
        own = self._certificate_of(key)
        if own is None:
            raise CommandError(
                f"{key_file} is not the key of any CA certificate in {self.file}: one of the "
                "two files is wrong; restore it from a node or a backup"
            )
        if own.not_valid_after_utc < datetime.now(UTC):
            raise CommandError(
                f"the authority of {key_file} has expired, on {own.not_valid_after_utc:%Y-%m-%d}: "
                "replace it, beginning with `kvnode certs --rotate start`"
            )
        return Signer(key, own)

    def sign(self, holder: Holder, *, days: int, signer: Signer | None = None) -> None:
        """Issue a new certificate for a node or user, and generate a private key if it has none."""
        hosts = dict.fromkeys((*holder.hosts, *_LOCAL)) if holder.is_node else ()
        names = [x509.UniformResourceIdentifier(holder.uri), *map(general_name, hosts)]
        extensions: list[tuple[x509.ExtensionType, bool]] = [
            (x509.BasicConstraints(ca=False, path_length=None), True),
            (_usage(is_authority=False), True),
            (x509.ExtendedKeyUsage(_BOTH if holder.is_node else _BOTH[1:]), False),
            (x509.SubjectAlternativeName(names), False),
        ]
        self._write(holder, _named(holder.name), extensions, days, signer or self.signer())

    def renew(self, holder: Holder, old: x509.Certificate, *, days: int, signer: Signer) -> None:
        """Reissue the certificate `old` with new validity dates, adding any of the holder's hosts
        that it lacks.
        """
        extensions: list[tuple[x509.ExtensionType, bool]] = []
        for each in old.extensions:
            value = each.value
            if isinstance(value, x509.SubjectAlternativeName):
                value = x509.SubjectAlternativeName([*value, *missing_hosts(holder, old)])
            if not isinstance(value, x509.SubjectKeyIdentifier | x509.AuthorityKeyIdentifier):
                extensions.append((value, each.critical))
        self._write(holder, old.subject, extensions, days, signer)

    def start_rotation(self, cluster: str) -> None:
        """Create the next authority and add it to ca.crt. This does not need ca.key."""
        # Validate ca.crt first, so that nothing is created if it is unusable.
        read_certificates(self.file)
        key = _key_or_new(self.next_key_file)
        if self._certificate_of(key) is None:
            # Some TLS libraries find an issuer by its name alone, so the names must differ.
            tag = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()[:8]
            own = _self_signed(key, f"{cluster[:40]} authority {tag}")
            write_file(self.file, read_file(self.file).rstrip() + b"\n" + _pem(own), mode=0o644)

    def promote_next(self) -> None:
        """Make the new CA the signing one, by replacing ca.key with ca.next.key."""
        write_file(self.key_file, read_file(self.next_key_file), mode=0o600)
        remove_file(self.next_key_file)

    def trust_only(self, signer: Signer) -> None:
        """Remove every other authority from ca.crt."""
        write_file(self.file, _pem(signer.certificate), mode=0o644)

    def _certificate_of(self, key: Key) -> x509.Certificate | None:
        found = [each for each in read_certificates(self.file) if is_key_of(key, each)]
        return max(found, key=lambda each: each.not_valid_after_utc, default=None)

    def _write(
        self,
        holder: Holder,
        subject: x509.Name,
        extensions: Iterable[tuple[x509.ExtensionType, bool]],
        days: int,
        signer: Signer,
    ) -> None:
        _, file, key_file = self.files(holder.name)
        has_key = key_file.exists()
        key = _read_key(key_file) if has_key else _new_key()
        builder = _builder(subject, signer.certificate.subject, key, days)
        for value, is_critical in (*extensions, (_issuer_identifier(signer), False)):
            builder = builder.add_extension(value, critical=is_critical)
        signed = _signed(builder, signer.key)
        assert is_issued_by(signed, signer.certificate)
        # Write the certificate before the key. If the command is interrupted in between, the key is
        # missing, which the next run repairs. The other order could leave an old certificate next
        # to a key that does not match it.
        write_file(file, _pem(signed), mode=0o644)
        if not has_key:
            _write_key(key_file, key)


def missing_hosts(holder: Holder, certificate: x509.Certificate) -> list[x509.GeneralName]:
    """Return the hosts of `holder` that the certificate does not list."""
    listed = alternative_names(certificate)
    return [name for name in dict.fromkeys(map(general_name, holder.hosts)) if name not in listed]


def general_name(host: str) -> x509.GeneralName:
    """Convert a host name or an IP address to an X.509 subject alternative name."""
    with suppress(ValueError):
        return x509.IPAddress(ip_address(host))
    return x509.DNSName(host if host.isascii() else host.encode("idna").decode())


def is_key_of(key: Key, certificate: x509.Certificate) -> bool:
    """Return whether a certificate was issued for this key."""
    return bool(key.public_key() == certificate.public_key())


def check_key(key_file: Path, file: Path, certificate: x509.Certificate) -> None:
    """Raise ValueError if `key_file` exists and is not the key of the certificate from `file`."""
    if key_file.exists() and not is_key_of(_read_key(key_file), certificate):
        raise ValueError(
            f"{key_file} is not the key of {file}: restore the right key, or move this one away "
            "to have a new one issued"
        )


def _named(name: str) -> x509.Name:
    # A common name has at most 64 bytes.
    short = name.encode()[:64].decode(errors="ignore")
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, short)])


def _self_signed(key: Key, name: str) -> x509.Certificate:
    builder = (
        _builder(_named(name), _named(name), key, OWN_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(is_authority=True), critical=True)
    )
    return _signed(builder, key)


def _builder(subject: x509.Name, issuer: x509.Name, key: Key, days: int) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - max(_BACKDATING, timedelta(days=-2 * days)))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _signed(builder: x509.CertificateBuilder, key: Key) -> x509.Certificate:
    has_own_hash = isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return builder.sign(key, None if has_own_hash else hashes.SHA256())


def _issuer_identifier(signer: Signer) -> x509.AuthorityKeyIdentifier:
    try:  # Reuse the CA's own key identifier, which another tool may have computed differently.
        own = signer.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
    except x509.ExtensionNotFound:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)


def _usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _key_or_new(file: Path) -> Key:
    if not file.exists():
        _write_key(file, _new_key())
    return _read_key(file)


def _new_key() -> Key:
    return ec.generate_private_key(ec.SECP256R1())


def _write_key(file: Path, key: Key) -> None:
    form, plain = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    data = key.private_bytes(serialization.Encoding.PEM, form, plain)
    write_file(file, data, mode=0o600, exclusive=True)


def _read_key(file: Path) -> Key:
    try:
        key = serialization.load_pem_private_key(read_file(file), password=None)
    except TypeError as error:
        raise ValueError(
            f"{file} is encrypted with a pass phrase, which kvnode cannot ask for"
        ) from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ValueError(f"{file} is not a private key in PEM format") from error
    if not isinstance(key, Key):
        raise ValueError(f"{file} is not an RSA, ECDSA or EdDSA key")
    return key


def _pem(certificate: x509.Certificate) -> bytes:
    data: bytes = certificate.public_bytes(serialization.Encoding.PEM)
    return data
