"""A consumer of the change feed on the in-memory cluster."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.keys import called, encode_key
from kvnode.core.messages.feed import ChangesRequest, ChangesResult, ClientChanges
from kvnode.core.tasks.failures import JobName
from tests.support.core.cluster import SESSION
from tests.support.core.conditional import conditional_cluster
from tests.unit.core.builders import DEFAULT, SECOND_US


def key(name, entry=b""):
    """Return a storage key of the default keyspace."""
    return encode_key("default", name, entry)


def feed_cluster(members=3, *, feed_s=60, **settings):
    """Return a cluster whose keyspace has a feed, and in which no job repairs replicas."""
    keyspace = replace(DEFAULT, feed_s=feed_s, **settings)
    return conditional_cluster(members, jobs=[JobName.FEED], keyspaces=[keyspace])


def values(changes):
    """Return the name and the value of each change."""
    return [(called(change.key), change.state.value) for change in changes]


class Consumer:
    """Holds a cursor, which it creates at once. `fields` are those of its `ChangesRequest`s."""

    def __init__(self, cluster, **fields):
        self.cluster, self.cursor, self._fields = cluster, b"", fields
        self._keyspace = cluster.topology.keyspace("default")
        self.first = self.page()

    def send(self, *, to=None, wait_s=0, **fields):
        """Start a call with the id 7, and deliver all messages without letting time pass."""
        cluster, wait_us = self.cluster, wait_s * SECOND_US
        deadline = cluster.now + wait_us + 5 * SECOND_US
        fields = self._fields | fields
        request = ChangesRequest(
            7, self._keyspace, self.cursor, deadline, wait_us=wait_us, **fields
        )
        cluster.turn(to or cluster.running[0], ClientChanges(SESSION, request))
        cluster.deliver()

    def take(self):
        """Return the response that has arrived, and keep its cursor if it is a page."""
        [page], self.cluster.changes = self.cluster.changes, []
        if isinstance(page, ChangesResult):
            self.cursor = page.cursor
        return page

    def page(self, **fields):
        """Run a call without a wait, and return its page or its failure."""
        self.send(**fields)
        for _ in range(100):
            if not self.cluster.changes:
                self.cluster.advance(0.05)
        return self.take()

    def catch_up(self, **fields):
        """Return the changes up to the first page that has caught up."""
        changes = []
        for _ in range(500):
            page = self.page(**fields)
            assert isinstance(page, ChangesResult), page
            changes += page.changes
            if page.caught_up:
                return changes
        raise AssertionError("the consumer does not catch up")
