"""Estimates the number of keys in each database for INFO, from the first keys on the ring.

Invariants:
- A node takes one sample at a time, and only for a small share of its time.
- INFO never fails or waits long for a sample, because clients send it to check a new connection.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from time import monotonic

from kvnode.core.ring.rights import Role
from kvnode.redis.cluster.keyspaces import DATABASES
from kvnode.redis.commands.scans import sample_keys
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Host, Session, node_session
from kvnode.redis.values.headers import find_keys

SAMPLE_KEYS = 512
"""A database with fewer keys is counted exactly."""
TTL_SAMPLE_KEYS = 32
"""The number of keys whose TTL is read."""
_PAUSE_FACTOR = 20.0
_POLL_S = 0.01


def keyspace_section(session: Session) -> dict[str, str]:
    """Return the latest estimates for the databases that have keys and that the user may read."""
    lines, user = session.host.key_estimates.lines, session.user()
    return {
        f"db{DATABASES.index(name)}": line
        for name, generation in _databases(session.host)
        if user.may(Role.READ, name) and (line := lines.get((name, generation)))
    }


def refresh_estimates(host: Host, timeout_s: float) -> Steps[None]:
    """Start new estimates if they are due, and wait for them at most for `timeout_s`."""
    estimates, began = host.key_estimates, monotonic()
    if not estimates.is_refreshing and began >= estimates.refresh_at:
        estimates.is_refreshing = True
        host.spawn(_refresh(host))
    while estimates.is_refreshing and monotonic() < began + timeout_s:
        yield from sleep(_POLL_S)


def _refresh(host: Host) -> Steps[None]:
    estimates, began = host.key_estimates, monotonic()
    estimates.lines = {each: estimates.lines.get(each, "") for each in _databases(host)}
    try:
        for name, generation in estimates.lines:
            with suppress(CommandError):  # Without a quorum, the previous estimate stays.
                estimates.lines[name, generation] = yield from _estimate(node_session(host, name))
    finally:
        estimates.is_refreshing = False
        estimates.refresh_at = began + _PAUSE_FACTOR * (monotonic() - began)


def _estimate(session: Session) -> Steps[str]:
    keys, share = yield from sample_keys(session, SAMPLE_KEYS)
    if not keys:
        return ""
    count, now_ms = round(len(keys) / share), session.host.wall_ms()
    found = yield from find_keys(session, keys[:TTL_SAMPLE_KEYS])
    ttls = [max(0, each.expires_ms - now_ms) for each in found.values() if each.expires_ms]
    expiring = count * len(ttls) // max(1, len(found))
    return f"keys={count},expires={expiring},avg_ttl={sum(ttls) // max(1, len(ttls))}"


def _databases(host: Host) -> Iterator[tuple[str, int]]:
    for name in DATABASES:
        if (keyspace := host.node.topology.keyspace(name)) is not None:
            yield name, keyspace.generation
