"""Parses the text that names a cluster, for clients, the CLI and KVNODE_URL alike.

    10.0.0.1:7001,10.0.0.2:7001
    kvnode://user:password@10.0.0.1:7001,[::1]:7001/keyspace?tls=certs&timeout=2&region=eu

`urllib.parse.urlsplit` cannot be used: it knows only one host, and it takes the start of a password
that contains `/`, `?` or `#` for the host or the port, which errors then show.

Invariants:
- An error never quotes a URL or a part of it, because any part of a malformed URL can be a piece of
  the password. No error is chained to one that does.
- Nothing before the last `@` is taken for a host, a keyspace or an option.
"""

from __future__ import annotations

import difflib
import math
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, unquote, urlencode

from kvproto.text.address import PORT_MAX, read_address

VARIABLE: Final = "KVNODE_URL"
DEFAULT_PORT: Final = 7001
_PREFIX = "kvnode://"
_OPTIONS = ("tls", "timeout", "region", "failover", "consistency", "nodes")
_FORM = "kvnode://[user[:password]@]host:port[,host:port][/keyspace][?option=value]"


class ForwardedSeeds(tuple[str, ...]):  # noqa: SLOT001 (a tuple's subclass can have no slots)
    """Seeds that are forwarded ports, and replace the addresses that their nodes advertise."""

    address_of: dict[str, str]
    """The seeds by node id."""


@dataclass(frozen=True, slots=True)
class ClusterURL:
    """The seeds of a cluster, and the client's settings. A setting that is not given is None."""

    seeds: tuple[str, ...]
    keyspace: str | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    tls: str | None = None
    timeout: float | None = None
    region: str | None = None
    failover: tuple[str, ...] | None = None
    consistency: str | None = None

    def password_of(self, user: str | None) -> str | None:
        """Return the password for a user, unless it is meant for a different one.

        A URL that names a user but no password takes it from KVNODE_PASSWORD.
        """
        if user != self.user and self.user is not None:
            return None
        is_usual_user = os.environ.get("KVNODE_USER", "") in ("", self.user)
        if self.password is None and self.user and is_usual_user:
            return os.environ.get("KVNODE_PASSWORD") or None
        return self.password


def from_environment() -> str:
    """Return the text in KVNODE_URL, which is empty if the variable is not set."""
    return os.environ.get(VARIABLE, "").strip()


def format_url(seeds: Iterable[str], **options: str | None) -> str:
    """Return the URL with these seeds, and with the options that are not None."""
    given = {name: value for name, value in options.items() if value is not None}
    query = "?" + urlencode(given, safe="/,", quote_via=quote) if given else ""
    return _PREFIX + ",".join(seeds).replace("%", "%25") + query


def read_url(text: str) -> ClusterURL:
    """Parse a URL, or a comma-separated list of addresses.

    Raises:
        ValueError: The text is neither. The message says why, and contains no password.
    """
    text = text.strip()
    if text.lower().startswith(_PREFIX):
        return _read_url(text[len(_PREFIX) :])
    if re.match(r"(redis|valkey)s?://", text, re.IGNORECASE):
        raise ValueError(f"a Redis URL is for Redis clients: write {_FORM}")
    if re.search(r"[@?=]|kvnode:/", text, re.IGNORECASE):
        raise ValueError(f"write host:port, or one URL of the form {_FORM}")
    return ClusterURL(_distinct(_address(part.strip()) for part in text.split(",") if part.strip()))


def _address(text: str) -> str:
    try:
        return read_address(text)
    except ValueError as fault:
        raise ValueError(f"{text!r}: {fault}") from None


def _distinct(addresses: Iterable[str]) -> tuple[str, ...]:
    if seeds := tuple(dict.fromkeys(addresses)):
        return seeds
    raise ValueError("no seed given: pass the address of at least one node as host:port")


def _read_url(text: str) -> ClusterURL:
    login, _, rest = text.rpartition("@")
    if set(login) & set("/?#") or "#" in rest:
        raise ValueError(
            "the URL is ambiguous: in a user or password, write / as %2F, ? as %3F and # as %23; "
            "in a keyspace or option, write @ as %40 and # as %23"
        )
    if not text.isprintable():
        raise ValueError("the URL contains a line break or another unprintable character")
    user, colon, password = login.partition(":")
    if colon and not password:
        raise ValueError("the password in the URL is empty")
    rest, _, query = rest.partition("?")
    hosts, _, path = rest.partition("/")
    if "/" in (path := path.removesuffix("/")):
        raise ValueError(f"the URL's path must be one keyspace, with / written as %2F: {_FORM}")
    numbered = enumerate(map(str.strip, hosts.split(",")), 1)
    seeds = _distinct(_host(host, number) for number, host in numbered if host)
    options = _options(query)
    return ClusterURL(
        _forwarded(seeds, options.pop("nodes")) if "nodes" in options else seeds,
        keyspace=_decoded(path, "keyspace") or None,
        user=_decoded(user, "user") or None,
        password=_decoded(password, "password") or None,
        **options,
    )


def _forwarded(seeds: tuple[str, ...], nodes: tuple[str, ...]) -> ForwardedSeeds:
    if not len(seeds) == len(nodes) == len(set(nodes) - {""}):
        raise ValueError("the option nodes in the URL must list a different node id for each host")
    forwarded = ForwardedSeeds(seeds)
    forwarded.address_of = dict(zip(nodes, seeds, strict=True))
    return forwarded


def _host(text: str, number: int) -> str:
    has_port = ":" in text.rpartition("]")[2]
    with suppress(ValueError):  # The error may quote the text.
        return read_address(text.replace("%25", "%") + ("" if has_port else f":{DEFAULT_PORT}"))
    raise ValueError(
        f"host {number} of the URL is invalid: write host or host:port, with a port from 1 to "
        f"{PORT_MAX} and an IPv6 host in brackets, as in [::1]:{DEFAULT_PORT}"
    )


def _decoded(text: str, what: str) -> str:
    decoded = unquote(text, errors="surrogateescape")
    if re.search(r"%(?![0-9A-Fa-f]{2})", text) or re.search(r"[\x00\ud800-\udfff]", decoded):
        raise ValueError(f"the {what} in the URL is not percent-encoded UTF-8 text: write % as %25")
    return decoded


def _options(query: str) -> dict[str, Any]:
    options: dict[str, Any] = {}
    for number, pair in enumerate(filter(None, query.split("&")), 1):
        name, _, value = pair.partition("=")
        if name not in _OPTIONS:
            close = difflib.get_close_matches(name.lower(), _OPTIONS, n=1)
            advice = f"did you mean {close[0]}?" if close else f"use {', '.join(_OPTIONS)}"
            raise ValueError(f"option {number} of the URL is unknown: {advice}")
        if name in options:
            raise ValueError(f"the URL has the option {name} more than once")
        if not value:
            raise ValueError(f"the option {name} in the URL has no value")
        options[name] = _option_value(name, _decoded(value, f"option {name}"))
    return options


def _option_value(name: str, text: str) -> object:
    if name == "timeout":
        with suppress(ValueError):  # The error quotes the text.
            if 0 < float(text) < math.inf:
                return float(text)
        raise ValueError("the option timeout in the URL must be a number of seconds above 0")
    if name == "consistency" and text not in ("local", "global", "each"):
        raise ValueError("the option consistency in the URL must be local, global or each")
    if name == "tls" and text.lower() in ("true", "false", "1", "0"):
        raise ValueError("the option tls in the URL must be the directory of the certificates")
    return tuple(map(str.strip, text.split(","))) if name in ("failover", "nodes") else text
