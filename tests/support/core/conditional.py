"""Functions that run conditional operations on `KEY` in the in-memory cluster."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.keys import partition_of_key
from kvnode.core.messages.events import PutResult
from kvnode.core.ring.ballots import Ballot
from kvnode.core.tasks.failures import JobName
from kvnode.core.writes.conditional import Conditional
from kvproto.formats.conditional import ConditionalRequest, decode_result
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import KEY, topology

PARTITION = partition_of_key(KEY, topology().partition_bits)


def conditional_cluster(members=3, *, is_enabled=True, jobs=(JobName.SCRUBBING,), **changes):
    """Return a cluster whose topology changes only when the test installs one.

    By default the only background job is the one that restores damaged records.
    """
    first = replace(topology(members, **changes), has_conditional_writes=is_enabled)
    cluster = Cluster(first, jobs=jobs)
    cluster.hold(lambda _sender, _receiver, message: isinstance(message, Ballot))
    return cluster


def attempt(cluster, *arguments, like=None, key=KEY, **fields):
    """Return a conditional operation's first attempt or, with `like`, the retry of that one."""
    request = ConditionalRequest(*arguments, is_first=like is None, **fields)
    write = cluster.write_request(Conditional.of(request), key)
    return write._replace(write_id=like.write_id, timestamp=like.timestamp) if like else write


def result_of(cluster, write):
    """Return the decoded result of a conditional operation, or its failure."""
    found = cluster.results[write.id]
    return decode_result(found.number) if isinstance(found, PutResult) else found


def complete(cluster, write, *, to=None):
    """Run an attempt, and return its result."""
    cluster.run(write, to=to)
    return result_of(cluster, write)


def call(cluster, *arguments, to=None, **fields):
    """Run a new conditional operation, and return its result."""
    return complete(cluster, attempt(cluster, *arguments, **fields), to=to)


def stats(cluster, number=None):
    """Return the counters of a proposer, by default those of the first replica."""
    return cluster[number or cluster.replicas()[0]].node.coordinator.conditional.stats


def purge(cluster, number):
    """Remove the key's record from a replica, as the reaper does."""
    with cluster[number].editing(KEY, wall_ms=cluster.wall_ms) as replica:
        replica.remove(KEY, cluster[number].record(), is_known_everywhere=True)


def naming_epoch(cluster):
    """Return the next topology, which names every node's current store."""
    members = tuple(
        replace(each, voter=cluster[each.number].node.proposer.voter.store_id)
        for each in cluster.topology.members
    )
    return replace(cluster.topology, epoch=cluster.topology.epoch + 1, members=members)
