"""Tests for applying a frame's client writes and acknowledging them in ranges."""

from __future__ import annotations

from typing import Any

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import (
    Outbox,
    PeerRequests,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.ack_ranges import apply_ordinary_puts
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded, encode
from kvnode.core.versions.touch_note import TouchNote, with_note
from kvnode.core.writes.increment import Increment
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import (
    NOW,
    WALL_MS,
    at,
    record,
    replica_write,
    topology,
    version,
    write_id,
)

KEYS = [encode_key("default", b"%d" % number) for number in range(4)]


def write(number: int, **changes: Any) -> ReplicaWrite:
    key = KEYS[number]
    state = record(version(f"b{number + 1}", ms=5, key=key))
    message = replica_write(state, f"b{number + 1}", id=10 + number, key=key)
    return message._replace(**{"record": encode(key, state)} | changes)


def applied(*writes: ReplicaWrite) -> tuple[list[ReplicaWrite], list[Any]]:
    """Return the writes that are left to the caller, and the held acknowledgements."""
    replica = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
    replica.begin(dict.fromkeys(KEYS), frozenset(), WALL_MS)
    out = Outbox()
    left = [*apply_ordinary_puts(replica, PeerRequests(2, writes), NOW, out)]
    return left, out.held_peers.get(2, [])


def done(number: int, more: int = 0) -> ReplicaWriteReply:
    return ReplicaWriteReply(number, Status.DONE, Encoded(b""), more)


def test_consecutive_ids_are_acknowledged_as_one_range() -> None:
    assert applied(*map(write, range(4))) == ([], [done(10, 3)])
    assert applied(write(0), write(1), write(3)) == ([], [done(10, 1), done(13)])


def test_late_write_and_hint_are_left_to_the_caller_and_split_the_range() -> None:
    late, hint = write(1, deadline_us=at(-1)), write(3, fallback_for=3)
    left, answers = applied(write(0), late, write(2), hint)
    assert left == [late, hint]
    assert answers == [done(10), done(12)]


def test_touch_is_left_to_the_caller_because_it_may_be_a_read_repair() -> None:
    note = with_note(b"", TouchNote(2, 1, 9))
    renewed = version("b2", b"b1", ms=5, key=KEYS[0], write_id=write_id("b1"), extension=note)
    touch = write(0, id=11, kind=WriteKind.REPAIR, record=encode(KEYS[0], record(renewed)))
    assert applied(write(0), touch) == ([touch], [done(10)])


def test_write_with_id_zero_is_left_to_the_caller() -> None:
    assert applied(write(0, id=0), write(1, id=1)) == ([write(0, id=0)], [done(1)])


def test_increments_share_an_acknowledgement():
    cluster = Cluster(3)
    cluster.hold(lambda sender, receiver, message: type(message) is ReplicaWrite)
    write_id = first_writer_id(cluster.wall_ms + 60_000).to_bytes(8) + (1).to_bytes(8)
    writes = [cluster.write_request(Increment(b"1"), key, write_id=write_id) for key in KEYS]
    cluster.send(*writes, to=1)
    cluster.deliver()
    cluster.turn(2, PeerRequests(1, sorted(set(cluster.messages(ReplicaWrite)))))
    cluster.deliver()
    assert len(cluster.messages(ReplicaWriteReply)) == 2  # One is the coordinator's own.
