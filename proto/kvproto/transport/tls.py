"""TLS credentials: the certificate that a client or node presents, and the authority that it
trusts.

    ca.crt                    the cluster's certificate authority, which both sides trust
    <name>.crt, <name>.key    the identity of a node or a user
    tls.crt, tls.key          the same in a Kubernetes TLS secret, which holds a single identity

Invariants:
- The files are checked for each new connection, and reloaded if they have changed.
- Files that do not match, as while they are being copied, leave the previous credentials in use.
- TLS 1.2 is the minimum version.
- Every connection authenticates with a full handshake.

See docs/operate/security.md.
"""

from __future__ import annotations

import copy
import hashlib
import os
import re
import ssl
import stat
from base64 import b64encode
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final, Generic, NoReturn, Self, TypeVar

from kvproto.text.passwords import hide_passwords
from kvproto.text.paths import user_path

T = TypeVar("T")

AUTHORITY_KEY: Final = "ca.key"
"""The file name of the certificate authority's private key.

The file is kept next to cluster.toml, not in the directory of certificates.
"""
AUTHORITY: Final = "ca.crt"
ADMIN: Final = "admin"
"""The name of the built-in administrator user."""
NODE_URI, USER_URI = "kvnode://node/", "kvnode://user/"
"""The prefixes of the URIs that identify a certificate's node or user."""
PLAIN_USER: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}")
"""Valid user names. A name must be usable in a URI, in a file name and in `name:password`."""
NODE_DOMAIN: Final = ".node.kvnode"
_SECRET_NAME = "tls"
_LABEL = re.compile(r"(?!x-)[a-z0-9_-]{1,63}")


class Reloadable(Generic[T]):
    """Caches an object that is built from files, and rebuilds it when one of them changes."""

    def __init__(
        self,
        make: Callable[[], T],
        files: Sequence[Path],
        on_fault: Callable[[Exception], None] = lambda _: None,
    ) -> None:
        """`on_fault` is called with the error, once per change, if the new files cannot be used."""
        self._make = make
        self._files = files
        self._on_fault = on_fault
        self._stamps: list[object] = []
        self._made: T | None = None

    def __call__(self) -> T:
        """Return the cached object, after rebuilding it if its files have changed.

        If the rebuild fails, return the previous object. If there is none, raise OSError or
        ValueError.
        """
        current = stamps(self._files)
        if self._made is not None and current == self._stamps:
            return self._made
        try:
            self._made = self._make()
        except (OSError, ValueError) as error:
            if self._made is None:
                raise
            self._on_fault(error)
        self._stamps = current
        return self._made

    def invalidate(self) -> None:
        """Make the next call read the files even if they have not changed."""
        self._stamps = []


def stamps(files: Sequence[Path]) -> list[object]:
    """Return a value that changes when one of the files is written, replaced or made readable."""
    return [_stamp(file) for file in files]


def _stamp(file: Path) -> object:
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_ctime_ns, found.st_ino, found.st_size


class TLS:
    """A client's TLS configuration: the authority that it trusts, and its own credentials.

    The files are read on first use.

    Args:
        ca: The certificate of the authority that signed the nodes' certificates.
        cert: The client's certificate, if it has one.
        key: The private key for `cert`.
        user: The user name, for password authentication.
        password: The user's password.

    Raises:
        ValueError: Only one of `cert` and `key`, or of `user` and `password`, is given.
    """

    def __init__(
        self,
        ca: str | Path,
        cert: str | Path | None = None,
        key: str | Path | None = None,
        *,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        if (cert is None) != (key is None):
            raise ValueError("cert and key must be given together")
        if (user is None) != (password is None):
            raise ValueError("user and password must be given together")
        self.files = [user_path(file) for file in (ca, cert, key) if file is not None]
        self.user = user
        """The user who logs in with a password; None if the certificate identifies the caller."""
        self.authorization = "" if user is None else basic(user, password or "")
        """The Authorization header; empty if the certificate alone identifies the caller."""
        self.host = ""
        """The name that the server's certificate must have; empty for the host being connected
        to.
        """
        self.context: Callable[[], ssl.SSLContext] = Reloadable(self._made, self.files)
        """Returns the SSL context for the next connection."""
        self._name = user or ""
        """The user whose password or whose certificate from `TLS.of` is presented, if known."""

    def __copy__(self) -> Self:
        # A copy shares the context, which keeps the last valid files after a faulty renewal.
        copied = object.__new__(type(self))
        vars(copied).update(vars(self))
        return copied

    def __getstate__(self) -> dict[str, object]:
        # An SSL context cannot be pickled, so the other process reads the files again.
        return {name: value for name, value in vars(self).items() if name != "context"}

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state)
        self.context = Reloadable(self._made, self.files)

    @classmethod
    def of(cls, folder: str | Path, user: str | None = None, password: str | None = None) -> Self:
        """Return the credentials in a directory of certificates.

        Args:
            folder: The directory. With a password, only its ca.crt is read.
            user: The user. The default is `admin`, or the owner of tls.crt in a directory that has
                this file and no admin.crt.
            password: The user's password. Without one, the user's certificate is presented.

        Returns:
            The credentials. A missing or invalid file is reported only when they are first used.
        """
        home, name = user_path(folder), user or ADMIN
        if password is not None:
            return cls(home / AUTHORITY, user=name, password=password)
        found = cls(*_files(home, name if user else _name_or_secret(home, name)))
        found._name = name
        return found

    def of_node(self, node: str) -> Self:
        """Return a copy that accepts only the certificate of one node.

        Args:
            node: The node's id.

        Returns:
            The same credentials, for connections to that node at any address.
        """
        restricted = copy.copy(self)
        restricted.host = node_name(node)
        return restricted

    def _made(self) -> ssl.SSLContext:
        if ":" in self._name:  # The other errors would quote the name, and so a password.
            raise ValueError(
                "a user name cannot contain a colon: pass a password separately (password=, "
                "KVNODE_PASSWORD)"
            )
        ca, *own = self.files
        if self._name and own and self.user is None and ca.exists() and not own[0].exists():
            raise OSError(
                f"user {self._name} has neither a certificate nor a password (password=, "
                f"KVNODE_PASSWORD): {own[0]} does not exist"
            )
        return client_context(self.files)


def node_files(folder: Path, node: str) -> list[Path]:
    """Return the files of a node: the trusted authorities, its certificate and its key."""
    return _files(folder, _name_or_secret(folder, node))


def _files(folder: Path, name: str) -> list[Path]:
    return [folder / AUTHORITY, folder / f"{name}.crt", folder / f"{name}.key"]


def _name_or_secret(folder: Path, name: str) -> str:
    own, secret = (os.path.exists(folder / f"{each}.crt") for each in (name, _SECRET_NAME))  # noqa: PTH110 (Path.exists raises in an unreadable directory)
    return _SECRET_NAME if secret and not own else name


def client_context(files: Sequence[Path]) -> ssl.SSLContext:
    """Return a context for outgoing connections. The argument and errors are those of `load`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load(context, files)
    context.set_alpn_protocols(["h2"])  # gRPC servers require ALPN.
    return context


def load(context: ssl.SSLContext, files: Sequence[Path]) -> None:
    """Load the trusted authorities and, if given, a certificate and its key into a context.

    The key exchange groups stay at OpenSSL's defaults, which include X25519 and P-256. Python can
    only narrow them to a single group, which a peer may not offer.

    Raises:
        OSError: A file cannot be read. The message names it.
        ValueError: A file has the wrong content. The message names it.
    """
    authority, *own = files
    for file in files:  # OpenSSL does not report which file it could not open.
        read_file(file)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Trust an intermediate CA in ca.crt directly, so that its root CA need not be trusted.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        context.load_verify_locations(authority)
    except ssl.SSLError as error:
        raise ValueError(f"{authority} is not a certificate in PEM format") from error
    if own:
        _load_own(context, *own)


def _load_own(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    def refuse_pass_phrase() -> NoReturn:  # Without a callback, OpenSSL prompts on the terminal.
        raise ValueError(
            f"{key} is encrypted with a pass phrase, which kvnode cannot ask for (`openssl pkey` "
            "writes a decrypted copy)"
        )

    try:
        context.load_cert_chain(certificate, key, password=refuse_pass_phrase)
    except ssl.SSLError as error:
        if error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            why = f"{key} is not the key of {certificate}"
        elif b"-----END CERTIFICATE-----" not in read_file(certificate):
            why = f"{certificate} is not a certificate in PEM format"
        elif not re.search(rb"-----END [A-Z ]*PRIVATE KEY-----", read_file(key)):
            why = f"{key} is not a private key in PEM format"
        else:
            why = f"{certificate} and {key} cannot be loaded: {error.reason or 'one is damaged'}"
        raise ValueError(why) from error


def read_file(file: Path) -> bytes:
    """Return the content of a certificate or key file. Raises: OSError, which names the file."""
    try:
        if stat.S_ISREG(file.stat().st_mode):  # Opening a pipe would block.
            return file.read_bytes()
    except OSError as error:
        name = hide_passwords(str(file), [str(file)])  # The directory may be a misplaced URL.
        raise OSError(f"{name} cannot be read: {error.strerror}") from None
    raise OSError(f"{file} cannot be read: it is not a regular file")


def basic(user: str, password: str) -> str:
    """Return the Authorization header for HTTP Basic authentication."""
    return "Basic " + b64encode(f"{user}:{password}".encode(errors="surrogatepass")).decode()


def node_name(node: str) -> str:
    """Return the DNS name that identifies a node in its certificate, regardless of its address.

    No real host has such a name, and no two nodes share one.
    """
    plain = _LABEL.fullmatch(node)
    return (node if plain else "x-" + hashlib.sha256(node.encode()).hexdigest()[:32]) + NODE_DOMAIN


def usual() -> TLS | None:
    """Return the client credentials from the KVNODE_* environment variables; None for plaintext."""
    folder = os.environ.get("KVNODE_CERTS")
    if not folder:
        return None
    user, password = os.environ.get("KVNODE_USER"), os.environ.get("KVNODE_PASSWORD")
    return _usual(folder, user or None, password or None)


@lru_cache(maxsize=8)
def _usual(folder: str, user: str | None, password: str | None) -> TLS:
    return TLS.of(folder, user, password)
