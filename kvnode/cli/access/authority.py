"""A cluster's own authority, and the certificates that it signs.

    ca.key          its secret: stays where it was made         certs/ca.crt     its certificate
    certs/<name>.crt, <name>.key    of a node or a user: whose it is stands in a URI (kvproto.tls)

Laws: a file appears whole, with its name; secrets are readable by their owner alone; who gets a new
certificate keeps the key, so that the two fit at any moment.
Tests: tests/unit/cli/access/test_certs.py. Source: RFC 5280. Left out: who needs which
(kvnode.cli.access.certs).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvnode.cli.errors import CommandError
from kvnode.storage.durable import make_folder, write_file
from kvproto.tls import AUTHORITY, NODE_URI, USER_URI, node_name

KEY = "ca.key"
OWN_DAYS = 3_650
"""For which the authority itself is good."""
_EARLIER = timedelta(hours=1)
"""Certificates count from before they were made: clocks differ."""
_LOCAL = ("localhost", "127.0.0.1", "::1")
_BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


@dataclass(frozen=True, slots=True)
class Whose:
    """Who a certificate is for.

    Attributes:
        name: how its files are called.
        uri: who that is.
        hosts: names and addresses by which clients reach it; a user has none.
    """

    name: str
    uri: str
    hosts: tuple[str, ...] = ()


def node(name: str, hosts: Iterable[str]) -> Whose:
    """Return a node that is reached at these hosts, and on its own machine."""
    return Whose(name, NODE_URI + name, (node_name(name), *dict.fromkeys((*hosts, *_LOCAL))))


def user(name: str) -> Whose:
    """Return a user."""
    return Whose(name, USER_URI + name)


class Authority:
    """The authority of a folder."""

    def __init__(self, home: Path, certs: Path) -> None:
        """Args: `home` has its secret, `certs` all certificates."""
        self._key_file, self._certs = home / KEY, certs
        self._own_file = certs / AUTHORITY
        self._key: ec.EllipticCurvePrivateKey | None = None

    @property
    def is_there(self) -> bool:
        """Whether it was made."""
        return self._own_file.exists()

    def create(self, cluster: str) -> None:
        """Make it, for a cluster of this name."""
        make_folder(self._certs)
        self._key = _key_in(self._key_file)
        name = _named(f"{cluster} authority")
        own = _begun(name, name, self._key.public_key(), OWN_DAYS)
        own = own.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        own = own.add_extension(_usage(is_authority=True), critical=True)
        write_file(self._own_file, _pem(own.sign(self._key, hashes.SHA256())), mode=0o644)

    def certificate(self, whose: Whose) -> x509.Certificate | None:
        """Return the certificate that somebody has, if it can be read."""
        with suppress(OSError, ValueError):
            return x509.load_pem_x509_certificate(self._file(whose, "crt").read_bytes())
        return None

    def is_good(self, whose: Whose, *, days: int) -> bool:
        """Say whether somebody has a certificate for all their names, and for so long yet."""
        found = self.certificate(whose)
        if found is None or not self._file(whose, "key").exists():
            return False
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        left = found.not_valid_after_utc - datetime.now(UTC)
        return left > timedelta(days=days) and set(_names(whose)) <= set(names)

    def sign(self, whose: Whose, *, days: int) -> datetime:
        """Give somebody a certificate for so many days; return when it ends.

        Raises: CommandError, without the authority's secret.
        """
        own = x509.load_pem_x509_certificate(self._own_file.read_bytes())
        secret = self._secret()
        key = _key_in(self._file(whose, "key"))
        made = _begun(_named(whose.name), own.subject, key.public_key(), days)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(secret.public_key())
        uses = _BOTH if whose.hosts else _BOTH[1:]
        made = (
            made.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(is_authority=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(issuer, critical=False)
            .add_extension(x509.SubjectAlternativeName(_names(whose)), critical=False)
        )
        signed = made.sign(secret, hashes.SHA256())
        write_file(self._file(whose, "crt"), _pem(signed), mode=0o644)
        ends: datetime = signed.not_valid_after_utc
        return ends

    def _file(self, whose: Whose, kind: str) -> Path:
        return self._certs / f"{whose.name}.{kind}"

    def _secret(self) -> ec.EllipticCurvePrivateKey:
        if self._key is None:
            if not self._key_file.exists():
                raise CommandError(
                    f"{self._key_file} is missing, the authority's secret: it is where "
                    "`kvnode certs` was run first, and nobody else can sign"
                )
            self._key = _key_in(self._key_file)
        return self._key


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])


def _names(whose: Whose) -> Sequence[x509.GeneralName]:
    return [x509.UniformResourceIdentifier(whose.uri), *map(_host, whose.hosts)]


def _host(name: str) -> x509.GeneralName:
    with suppress(ValueError):
        return x509.IPAddress(ip_address(name))
    return x509.DNSName(name.encode("idna").decode() if not name.isascii() else name)


def _begun(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: int
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - max(_EARLIER, timedelta(days=-2 * days)))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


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


def _key_in(file: Path) -> ec.EllipticCurvePrivateKey:
    """Return the key in a file, made if there is none."""
    if not file.exists():
        made = ec.generate_private_key(ec.SECP256R1())
        form, plain = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        write_file(file, made.private_bytes(serialization.Encoding.PEM, form, plain), mode=0o600)
        return made
    found = serialization.load_pem_private_key(file.read_bytes(), password=None)
    if not isinstance(found, ec.EllipticCurvePrivateKey):
        raise CommandError(f"{file} is no key of `kvnode certs`")
    return found


def _pem(certificate: x509.Certificate) -> bytes:
    data: bytes = certificate.public_bytes(serialization.Encoding.PEM)
    return data
