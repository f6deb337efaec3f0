"""Creates a private certificate authority for a test, and the certificates that it signs."""

from __future__ import annotations

from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from kvnode.cli.access import authority
from kvnode.runtime.access.certificate_checks import alternative_names, read_certificates


class Authority:
    """A certificate authority in a directory. Its methods return file paths."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._authority = authority.Authority(folder, folder)
        self._authority.create("tests")
        self.ca = folder / "ca.crt"

    def node(self, name: str, *hosts: str, days: int = 90) -> tuple[Path, Path]:
        """Return the certificate and the key of a node."""
        return self._sign(authority.node(name, hosts), days)

    def user(self, name: str, *, days: int = 90) -> tuple[Path, Path]:
        """Return the certificate and the key of a user."""
        return self._sign(authority.user(name), days)

    def add_uri(self, name: str, uri: str) -> None:
        """Sign the certificate of a user again, with one more URI."""
        (old,) = read_certificates(self.folder / f"{name}.crt")
        names = [*alternative_names(old), x509.UniformResourceIdentifier(uri)]
        extensions = [(x509.SubjectAlternativeName(names), False)]
        signer = self._authority.signer()
        self._authority._write(authority.user(name), old.subject, extensions, 90, signer)

    def _sign(self, whose: authority.Holder, days: int) -> tuple[Path, Path]:
        self._authority.sign(whose, days=days)
        return self.folder / f"{whose.name}.crt", self.folder / f"{whose.name}.key"


def encrypt(key_file: Path) -> None:
    """Protect a key with a pass phrase."""
    key = serialization.load_pem_private_key(key_file.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"pass phrase")
    form = serialization.PrivateFormat.PKCS8
    key_file.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, encryption))
