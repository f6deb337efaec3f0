"""Combines a client's arguments, its URL and the environment, in that order of precedence.

KVNODE_URL is read only if no seeds are given, so it never affects a client that names its cluster.
Everything is read once, when the client is created.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from kvclient._base import observers
from kvclient._calls import validation
from kvclient._calls.keyspace_view import DEFAULT_TIMEOUT_S
from kvclient._routing.regions import RegionOptions
from kvclient._transport.credentials import TLSOption, make_tls
from kvclient.errors import InvalidRequest
from kvproto.text.url import VARIABLE, ClusterURL, from_environment, read_url
from kvproto.transport.tls import TLS

# The constructors' defaults are unique objects, so that an explicit `keyspace="default"` can be
# distinguished from an omitted argument, and overrides the URL.
OMITTED_KEYSPACE: str = type("Omitted", (str,), {})("default")
OMITTED_TIMEOUT: float = type("Omitted", (float,), {})(DEFAULT_TIMEOUT_S)
OMITTED_FAILOVER: Iterable[str] = type("Omitted", (tuple,), {})()


class ClientSettings(NamedTuple):
    """The validated settings with which a client connects."""

    seeds: tuple[str, ...]
    keyspace: str
    timeout_s: float
    tls: TLS | None
    regions: RegionOptions


def client_settings(
    seeds: str | Iterable[str] | None,
    *,
    keyspace: str,
    timeout: float | None,
    tls: TLSOption,
    user: str | None,
    password: str | None,
    region: str | None,
    failover: Iterable[str],
    consistency: str | None,
) -> ClientSettings:
    """Return the settings for the arguments of a client's constructor.

    Raises:
        InvalidRequest: An argument or the URL is invalid, or the certificates cannot be loaded.
        TypeError: An argument has the wrong type.
    """
    url = parse_seeds(seeds)
    for observe in observers.of_seeds:
        observe(url.seeds)
    if keyspace is OMITTED_KEYSPACE:
        keyspace = url.keyspace or str(keyspace)
    if timeout is OMITTED_TIMEOUT or timeout is None:
        timeout = url.timeout
    if failover is OMITTED_FAILOVER:
        failover = url.failover or ()
    return ClientSettings(
        url.seeds,
        validation.keyspace_name(keyspace),
        validation.timeout_seconds(timeout, DEFAULT_TIMEOUT_S),
        make_tls(tls, user, password, url),
        validation.region_options(
            url.region if region is None else region,
            failover,
            url.consistency if consistency is None else consistency,
        ),
    )


def parse_seeds(seeds: str | Iterable[str] | None) -> ClusterURL:
    """Parse a client's first argument, or KVNODE_URL if that is None.

    Raises:
        InvalidRequest: There is no seed, or an address or the URL is invalid.
        TypeError: A seed is not a str.
    """
    source = "seeds"
    if seeds is None:
        source, seeds = VARIABLE, from_environment()
        if not seeds:
            raise InvalidRequest(f"no seed given: pass host:port or a URL, or set {VARIABLE}")
    parts: list[Any] = [seeds] if isinstance(seeds, str) else list(seeds)
    for part in parts:
        if not isinstance(part, str):
            kind = type(part).__name__
            raise TypeError(f"a seed must be a str of the form host:port, got {kind}")
    if ",".join(parts).lower().count("kvnode://") > 1:
        raise InvalidRequest(f"{source}: name all nodes in one URL: kvnode://host1:7001,host2:7001")
    try:
        return read_url(",".join(parts))
    except ValueError as fault:
        raise InvalidRequest(f"{source}: {fault}") from None
