"""Parses the URL of a Redis server.

No message repeats any part of a URL that is invalid, because a password with a special character
can end up in any of its parts.
"""

from __future__ import annotations

import os
import re
import ssl
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

from kvnode.cli.argument_types import file_name
from kvnode.cli.errors import UsageError

PASSWORD_VARIABLE = "REDISCLI_AUTH"
_DEFAULT_PORT = 6379
_SCHEME = re.compile(r"(?i)(redis|valkey)s?://")
_TLS_OPTIONS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
_INVALID = (
    "the URL must have the form redis[s]://[USER:PASSWORD@]HOST[:PORT][/DB], with special "
    "characters in the password percent-encoded"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """A database of a Redis server, and the credentials for it."""

    host: str
    port: int
    database: int = 0
    user: bytes = b""
    password: bytes = field(default=b"", repr=False)
    tls: ssl.SSLContext | None = None

    def __str__(self) -> str:
        return f"Redis at {f'[{self.host}]' if ':' in self.host else self.host}:{self.port}"


def is_redis_url(text: str) -> bool:
    """Return whether the argument of `kvnode import` names a Redis server."""
    return bool(_SCHEME.match(text))


def parse_url(url: str) -> Server:
    """Return the server that a URL names, or raise UsageError."""
    try:
        parts = urlsplit(url)
        port, options = parts.port, dict(parse_qsl(parts.query, strict_parsing=True))
        (parts.hostname or "").encode("idna")
    except ValueError:
        raise UsageError(_INVALID) from None
    database = re.fullmatch(r"/?([0-9]{0,9})", parts.path)
    if not parts.hostname or port == 0 or database is None or "#" in url:
        raise UsageError(_INVALID)
    is_secured = parts.scheme.endswith("ss") or parts.scheme == "valkeys"
    if options and not (is_secured and options.keys() <= set(_TLS_OPTIONS)):
        raise UsageError(f"only a rediss:// URL can have options: {', '.join(_TLS_OPTIONS)}")
    password = unquote_to_bytes(os.fsencode(parts.password or ""))
    return Server(
        host=parts.hostname,
        port=port or _DEFAULT_PORT,
        database=int(database[1] or 0),
        user=unquote_to_bytes(os.fsencode(parts.username or "")),
        password=password or os.fsencode(os.environ.get(PASSWORD_VARIABLE, "")),
        tls=_tls_context(options) if is_secured else None,
    )


def _tls_context(options: dict[str, str]) -> ssl.SSLContext:
    files = {name: file_name(text) for name, text in options.items()}
    try:
        context = ssl.create_default_context(cafile=files.get("ssl_ca_certs"))
        if "ssl_certfile" in files:
            context.load_cert_chain(files["ssl_certfile"], files.get("ssl_keyfile"))
    except OSError as error:
        raise UsageError(f"cannot load the certificates that the URL names: {error}") from None
    return context
