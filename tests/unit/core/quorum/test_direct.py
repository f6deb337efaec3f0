"""Tests for when a node answers a direct read from its own record, and when it coordinates."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints
from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages import ClientDigest, DigestResult, GetResult, Outbox, SessionId
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.quorum.direct import NO_DIGEST
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import ReplicationSettings, Transfer, TransferStage
from kvnode.core.settings import Limits
from kvnode.core.versions.context import open_context
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import digest_of, encode
from tests.unit.core.builders import (
    CLUSTER_KEY,
    DEFAULT,
    KEY,
    NOW,
    WALL_MS,
    context,
    coordinator_of,
    get,
    owned_by,
    record,
    tombstone,
    topology,
    version,
)

ME = 1
SESSION = SessionId(4)
HELD = record(version("b3", b"v"), seen=context("b3", "c1"))


class Desk:
    """Node 1 of three, which has already connected to a peer."""

    def __init__(self, members: int = 3) -> None:
        limits = Limits()
        clock = HybridClock(max_skew_ms=limits.max_skew_ms)
        self.replica = Replica(ME, 1, topology(members), clock, NodeClock())
        fallback = Fallback(self.replica, Hints(bytes_max=1 << 20))
        self.coordinator = coordinator_of(
            self.replica, fallback, limits, cluster_key=CLUSTER_KEY, first_id=1
        )
        self.coordinator.on_peer_up(2)
        self.unreadable: set[StorageKey] = set()
        self.out = Outbox()

    def begin(self, held: Record | None, key: StorageKey = KEY) -> Coordinator:
        self.out = Outbox()
        stored = None if held is None else encode(key, held)
        self.replica.begin({key: stored}, self.unreadable, WALL_MS)
        self.coordinator.begin(self.out, NOW, WALL_MS)
        return self.coordinator

    def read(self, held: Record | None, **changes: Any) -> GetResult | None:
        """Send a direct read with the current epoch. Return its result, or None if it must wait."""
        request = get(epoch=self.replica.topology.epoch)._replace(**changes)
        self.begin(held, request.key).on_get(SESSION, request)
        (answer,) = self.out.clients.get(SESSION, [None])
        assert answer is None or isinstance(answer, GetResult)
        return answer

    def digest(self, held: Record | None, **changes: Any) -> int:
        request = ClientDigest(9, KEY, DEFAULT, self.replica.topology.epoch)._replace(**changes)
        self.begin(held, request.key).direct.on_digests(SESSION, [request])
        (answer,) = self.out.clients[SESSION]
        assert isinstance(answer, DigestResult)
        assert answer.id == 9
        return answer.digest


def test_direct_read_returns_the_same_digest_as_an_identical_replica() -> None:
    desk = Desk()
    result = desk.read(HELD)
    assert result is not None
    assert (result.value, result.timestamp) == (b"v", HELD.versions[0].timestamp)
    assert open_context(CLUSTER_KEY, KEY, result.context) == HELD.context
    assert result.digest == desk.digest(HELD._replace(votes=())) != NO_DIGEST
    assert desk.coordinator.in_flight == 0


def test_absent_key_has_a_digest() -> None:
    desk = Desk()
    result = desk.read(None)
    assert result is not None
    assert (result.value, result.context) == (None, b"")
    assert result.digest == desk.digest(None) != NO_DIGEST


def test_deleted_key_has_a_different_digest_from_an_absent_key() -> None:
    desk = Desk()
    result = desk.read(record(tombstone("b3")))
    assert result is not None
    assert (result.value, bool(result.context)) == (None, True)
    assert result.digest != desk.digest(None)


def test_value_expired_by_the_local_clock_is_absent() -> None:
    result = Desk().read(record(version("b3", expires_ms=WALL_MS)))
    assert result is not None
    assert result.value is None


def test_records_with_different_contexts_have_different_digests() -> None:
    more = HELD._replace(context=context("b3", "c2"))
    assert digest_of(encode(KEY, HELD)) != digest_of(encode(KEY, more))


@pytest.mark.parametrize(
    ("held", "changes"),
    [
        (record(version("b3"), version("c1")), {}),
        (HELD, {"seen": context("c2")}),
        (None, {"seen": context("c1")}),
        (HELD, {"watermark": bytes(15) + b"\x01"}),
        (HELD, {"epoch": 99}),
        (HELD, {"epoch": 0}),
    ],
    ids=["a conflict", "seen more", "seen some", "seen others", "another epoch", "a usual get"],
)
def test_read_is_coordinated_if_the_local_record_is_not_sufficient(
    held: Record | None, changes: dict[str, Any]
) -> None:
    desk = Desk()
    assert desk.read(held, **changes) is None
    assert desk.coordinator.in_flight == 1


def doubted(desk: Desk) -> None:
    desk.replica.begin({}, frozenset(), WALL_MS)
    desk.replica.mark_unproven([partition_of_key(KEY, 4)])


def met_nobody(desk: Desk) -> None:
    desk.coordinator.direct.has_met = False


def unreadable(desk: Desk) -> None:
    desk.unreadable = {KEY}


def moving(desk: Desk) -> None:
    at = partition_of_key(KEY, 4)
    row = desk.replica.topology.owner_numbers[at]
    moves = Transfer(at, row[::-1], TransferStage.FILLING, 1)
    desk.replica.follow(replace(desk.replica.topology, transfers=(moves,)))


@pytest.mark.parametrize("trouble", [doubted, met_nobody, unreadable, moving])
def test_replica_that_would_not_count_towards_r_gives_no_digest_or_direct_read(
    trouble: Any,
) -> None:
    desk = Desk()
    trouble(desk)
    assert desk.digest(HELD) == NO_DIGEST
    assert desk.read(HELD) is None


def test_no_digest_is_given_while_replication_settings_change() -> None:
    altered = replace(DEFAULT, other=ReplicationSettings(3, 3, 1), stage=TransferStage.FILLING)
    assert Desk().digest(HELD, keyspace=altered) == NO_DIGEST


def test_non_replica_gives_no_digest() -> None:
    desk = Desk(5)
    key = owned_by(desk.replica.topology, ME, is_owner=False)
    assert desk.digest(None, key=key) == NO_DIGEST


def test_direct_read_of_an_unsynced_write_waits_until_it_is_durable() -> None:
    desk = Desk()
    desk.begin(HELD)
    desk.replica._unsynced.add(KEY, 1)
    assert desk.read(HELD) is None
    (result,) = desk.out.held_clients[SESSION]
    assert isinstance(result, GetResult)
    assert result.value == b"v"
