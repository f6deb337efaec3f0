"""Estimates numbers of keys for INFO and the web UI, from the first keys on the ring.

Invariants:
- For each of the two, a node takes one sample at a time, and only for a small share of its time.
- INFO never fails or waits long for a sample, because clients send it to check a new connection.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic

from kvnode.core.ring.rights import Role
from kvnode.redis.cluster.keyspaces import DATABASES
from kvnode.redis.commands.scans import sample_keys
from kvnode.redis.procedures.steps import Steps, T, sleep
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Host, KeyEstimates, Session, node_session
from kvnode.redis.values.headers import find_keys

SAMPLE_KEYS = 512
"""A database with fewer keys is counted exactly."""
TTL_SAMPLE_KEYS = 32
"""The number of keys whose TTL is read."""
_PAUSE_FACTOR = 20.0
_POLL_S = 0.01


def keyspace_section(session: Session) -> dict[str, str]:
    """Return the latest estimates for the databases that have keys and that the user may read."""
    lines, user = current_estimates(session.host, session.host.key_estimates), session.user()
    return {
        f"db{number}": line
        for number, name in enumerate(DATABASES)
        if (line := lines.get(name)) and user.may(Role.READ, name)
    }


def refresh_estimates(host: Host, timeout_s: float) -> Steps[None]:
    """Start new estimates for INFO if they are due, and wait for them at most for `timeout_s`."""
    estimates, began = host.key_estimates, monotonic()
    refresh_if_due(host, estimates, DATABASES, _estimate)
    while estimates.is_refreshing and monotonic() < began + timeout_s:
        yield from sleep(_POLL_S)


def current_estimates(host: Host, estimates: KeyEstimates[T]) -> dict[str, T]:
    """Return the estimates by keyspace, without those from before a flush or a drop."""
    return {
        name: estimate
        for name, (generation, estimate) in estimates.latest.items()
        if (keyspace := host.node.topology.keyspace(name)) and keyspace.generation == generation
    }


def refresh_if_due(
    host: Host,
    estimates: KeyEstimates[T],
    names: Sequence[str],
    estimate: Callable[[Session], Steps[T]],
) -> None:
    """Run `estimate` for these keyspaces in the background, unless it is too early for that."""
    if not estimates.is_refreshing and monotonic() >= estimates.refresh_at:
        estimates.is_refreshing = True
        host.spawn(_refresh(host, estimates, names, estimate))


def _refresh(
    host: Host,
    estimates: KeyEstimates[T],
    names: Sequence[str],
    estimate: Callable[[Session], Steps[T]],
) -> Steps[None]:
    began = monotonic()
    estimates.latest = {name: each for name, each in estimates.latest.items() if name in names}
    try:
        for name in names:
            if (keyspace := host.node.topology.keyspace(name)) is None:
                continue
            with suppress(CommandError):  # Without a quorum, the previous estimate stays.
                found = yield from estimate(node_session(host, name))
                estimates.latest[name] = keyspace.generation, found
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
