"""Estimates the number of keys in each keyspace for the web UI's overview, as INFO does."""

from __future__ import annotations

from kvnode.redis.commands.key_estimates import SAMPLE_KEYS, current_estimates, refresh_if_due
from kvnode.redis.commands.scans import sample_keys
from kvnode.redis.procedures.steps import Steps, without_use
from kvnode.redis.state.session import Host, KeyEstimates, Session


class KeyCounts:
    """Keeps the estimates. It takes samples only while the overview is being requested."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._estimates = KeyEstimates[int]()

    def latest(self) -> dict[str, int]:
        """Return the known estimates by keyspace at once, and start new ones if they are due."""
        names = [each.name for each in self._host.node.topology.keyspaces]
        refresh_if_due(self._host, self._estimates, names, _count)
        return current_estimates(self._host, self._estimates)


def _count(session: Session) -> Steps[int]:
    keys, share = yield from without_use(sample_keys(session, SAMPLE_KEYS))
    return round(len(keys) / share)
