"""Stores writes as one commit, so that each replica gets all of them or none.

The core keeps the writes of a commit together (docs/internals/write-path.md). This module decides
which acknowledgements are enough, and makes the rare writes that must follow.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterator, Sequence
from itertools import chain

from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.messages.events import Failure
from kvnode.core.ring.quorums import Quorum, are_met, majority, write_quorums
from kvnode.core.ring.topology import Consistency
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.versions.hlc import Timestamp
from kvnode.redis.procedures.steps import Steps, error_of, write_all
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.values.attempts import repeat_id
from kvnode.redis.values.latching import has_lost_latch
from kvnode.runtime.clients.requests import Write, WriteResult
from kvproto.formats.token import partition_of, token

COMMIT_WRITES_MAX = 1_024
"""The most records that one commit stores. A member of a sorted set has two or three."""
COMMIT_BYTES_MAX = 4 << 20
"""The most bytes of keys and values in one commit, unless it has only one record."""

_FIELD = MEMBER_MARK + KeyType.HASH.letter


def within_limits(writes: list[Write]) -> Iterator[list[Write]]:
    """Divide writes, in their order, into as few commits as they fit into."""
    start = size = 0
    for at, write in enumerate(writes):
        size += (own := len(write.collection) + len(write.key) + len(write.operation.value))
        if at - start == COMMIT_WRITES_MAX or (at > start and size > COMMIT_BYTES_MAX):
            yield writes[start:at]
            start, size = at, own
    if writes:
        yield writes[start:]


def in_stages(
    session: Session, writes: list[Write], followers: Container[tuple[str, bytes]]
) -> list[list[Write]]:
    """Divide writes so that no write of a follower, which is a key, can overtake an earlier one.

    Writes with the same replicas stay together, unless two followers would wait for each other.
    """
    stages: list[dict[frozenset[int], list[Write]]] = [{}]
    latest: dict[frozenset[int], dict[frozenset[int], list[Write]]] = {}
    for write in writes:
        replicas, stage = _replicas_of(session, write), stages[-1]
        if (write.keyspace, write.collection or write.key) not in followers:
            stage = latest.get(replicas, stage)
        elif stage.keys() - {replicas}:
            stages.append(stage := {replicas: stage.pop(replicas, [])})
        stage.setdefault(replicas, []).append(write)
        latest[replicas] = stage
    return [[*chain(*stage.values())] for stage in stages]


def commit(
    session: Session,
    writes: Sequence[Write],
    *,
    needs_majority: bool = False,
    starts_by_us: int = 0,
) -> Steps[list[WriteResult]]:
    """Store writes of different records together, and return their results.

    With `needs_majority`, a majority of each key's own replicas in all regions must store them.
    With `starts_by_us`, several writes are refused if this node has not sent them by that time.

    Raises:
        CommandError: A write failed. The code is UNCERTAIN if any write may have been applied.
    """
    if needs_majority:
        writes = [_for_majority(session, each) for each in writes]
    if len(writes) > 1:
        number = next(session.host.commit_numbers)
        writes = [each._replace(commit=number, starts_by_us=starts_by_us) for each in writes]
    results = yield [*writes]

    if Failure in map(type, results):
        failures = [each for each in results if type(each) is Failure]
        worst = max(failures, key=lambda failure: failure.outcome)
        if applied := len(results) - len(failures):
            text = f"only {applied:,} of {len(writes):,} writes are confirmed: {worst.message}"
            raise CommandError(text, "UNCERTAIN")
        raise error_of(worst)
    if needs_majority:
        yield from _reach_majorities(session, writes, results)
    stored: list[WriteResult] = results
    return stored


def repeat_overtaken(
    session: Session,
    writes: Sequence[Write],
    results: Sequence[WriteResult],
    may_restamp: Callable[[Write], bool],
) -> Steps[None]:
    """Repeat the writes that have met a newer version, or a counter that their coordinator lacked.

    The write of a field resets no increments in the second case, so they would be added to its
    value. Its result has its own timestamp as `newer`, and its coordinator now has the counter.

    Raises:
        CommandError: A repeat failed or is not safe, which is UNCERTAIN.
    """
    host, repeats = session.host, []
    for write, result in zip(writes, results, strict=True):
        if result.newer and may_restamp(write):
            host.clock.observe(Timestamp(result.newer), host.wall_ms())
            repeats.append(write._replace(timestamp=host.clock.tick(host.wall_ms()), write_id=None))
        elif result.newer == write.timestamp and write.key.startswith(_FIELD):
            write_id = repeat_id(write.write_id)
            repeats.append(write._replace(timestamp=result.newer + 1, write_id=write_id))
    if repeats and has_lost_latch(session):  # The newer version may be the next command's.
        raise CommandError("a write has met a newer one after its latch was lost", "UNCERTAIN")
    try:
        yield from write_all(repeats)
    except CommandError as error:
        raise CommandError(f"a write has met a newer one: {error}", "UNCERTAIN") from None


def _replicas_of(session: Session, write: Write) -> frozenset[int]:

    topology = session.host.node.topology
    if (keyspace := topology.keyspace(write.keyspace)) is None:
        return frozenset()
    name = token(keyspace.name, write.collection or write.key)
    return frozenset(topology.holders(partition_of(name, topology.partition_bits), keyspace.copies))


def _for_majority(session: Session, write: Write) -> Write:
    topology = session.host.node.topology
    if (keyspace := topology.keyspace(write.keyspace)) is None:
        return write
    return write._replace(
        w=max(keyspace.w, majority(keyspace.n)),
        consistency=Consistency.GLOBAL if topology.is_multi_region else "",
        write_id=write.write_id or os.urandom(WRITE_ID_BYTES),
    )


def _reach_majorities(
    session: Session, writes: Sequence[Write], results: Sequence[WriteResult]
) -> Steps[None]:
    """Send writes again that the caller's region or a majority of the replicas may lack."""
    topology = session.host.node.topology
    regional, weak = [], []
    for write, result in zip(writes, results, strict=True):
        keyspace = topology.keyspace(write.keyspace)
        if keyspace is None or not (result.is_weak or topology.is_multi_region):
            continue
        name = token(keyspace.name, write.collection or write.key)
        partition = partition_of(name, topology.partition_bits)
        if not are_met(write_quorums(topology, partition, keyspace, session.scope()), result.acked):
            regional.append(write._replace(w=0, consistency="", starts_by_us=0))
        replicas = topology.current_replicas(partition, keyspace.n)
        if not are_met(needed := [Quorum(replicas, majority(len(replicas)))], result.acked):
            weak.append((write._replace(w=keyspace.n, starts_by_us=0), needed, result.acked))
    if regional and topology.is_multi_region:
        yield [*regional]  # As in a Paxos round, the caller's region gets them too if it can.
    # A fallback node was faster than a replica, but the next command reads only the replicas.
    for (_, needed, acked), again in zip(weak, (yield [x for x, _, _ in weak]), strict=True):
        if not are_met(needed, {*acked, *(() if type(again) is Failure else again.acked)}):
            text = (
                "the write was stored, but a majority of the key's replicas have not confirmed it"
            )
            raise CommandError(text, "UNCERTAIN")
