"""Tests for when a node answers a direct read from its own record, and when it coordinates."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages.events import ClientDigest, DigestResult, GetResult
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.requests.quorum.direct import NO_DIGEST
from kvnode.core.ring.topology import ReplicationSettings, Transfer, TransferStage
from kvnode.core.versions.context import open_context
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import digest_of, encode
from tests.support.core.coordinator import ME, SESSION, CoordinatorRig
from tests.unit.core.builders import (
    CLUSTER_KEY,
    DEFAULT,
    KEY,
    WALL_MS,
    context,
    get,
    owned_by,
    record,
    tombstone,
    version,
)

HELD = record(version("b3", b"v"), seen=context("b3", "c1"))


def begin_with(rig: CoordinatorRig, held: Record | None, key: StorageKey = KEY) -> Coordinator:
    rig.held = {key: None if held is None else encode(key, held)}
    return rig.begin()


def direct_read(rig: CoordinatorRig, held: Record | None, **changes: Any) -> GetResult | None:
    """Send a direct read with the current epoch. Return its result, or None if it must wait."""
    request = get(epoch=rig.replica.topology.epoch)._replace(**changes)
    begin_with(rig, held, request.key).on_get(SESSION, request)
    (answer,) = rig.out.clients.get(SESSION, [None])
    assert answer is None or isinstance(answer, GetResult)
    return answer


def direct_digest(rig: CoordinatorRig, held: Record | None, **changes: Any) -> int:
    request = ClientDigest(9, KEY, DEFAULT, rig.replica.topology.epoch)._replace(**changes)
    begin_with(rig, held, request.key).direct.on_digests(SESSION, [request])
    (answer,) = rig.out.clients[SESSION]
    assert isinstance(answer, DigestResult)
    assert answer.id == 9
    return answer.digest


def test_direct_read_returns_the_same_digest_as_an_identical_replica() -> None:
    rig = CoordinatorRig(away=[3])
    result = direct_read(rig, HELD)
    assert result is not None
    assert (result.value, result.timestamp) == (b"v", HELD.versions[0].timestamp)
    assert open_context(CLUSTER_KEY, KEY, result.context) == HELD.context
    assert result.digest == direct_digest(rig, HELD._replace(votes=())) != NO_DIGEST
    assert rig.coordinator.in_flight == 0


def test_absent_key_has_a_digest() -> None:
    rig = CoordinatorRig(away=[3])
    result = direct_read(rig, None)
    assert result is not None
    assert (result.value, result.context) == (None, b"")
    assert result.digest == direct_digest(rig, None) != NO_DIGEST


def test_deleted_key_has_a_different_digest_from_an_absent_key() -> None:
    rig = CoordinatorRig(away=[3])
    result = direct_read(rig, record(tombstone("b3")))
    assert result is not None
    assert (result.value, bool(result.context)) == (None, True)
    assert result.digest != direct_digest(rig, None)


def test_value_expired_by_the_local_clock_is_absent() -> None:
    result = direct_read(CoordinatorRig(away=[3]), record(version("b3", expires_ms=WALL_MS)))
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
    rig = CoordinatorRig(away=[3])
    assert direct_read(rig, held, **changes) is None
    assert rig.coordinator.in_flight == 1


def doubted(rig: CoordinatorRig) -> None:
    rig.replica.begin({}, frozenset(), WALL_MS)
    rig.replica.mark_unproven([partition_of_key(KEY, 4)])


def met_nobody(rig: CoordinatorRig) -> None:
    rig.coordinator.direct.has_met = False


def unreadable(rig: CoordinatorRig) -> None:
    rig.unreadable = {KEY}


def moving(rig: CoordinatorRig) -> None:
    at = partition_of_key(KEY, 4)
    row = rig.replica.topology.owner_numbers[at]
    moves = Transfer(at, row[::-1], TransferStage.FILLING, 1)
    rig.replica.follow(replace(rig.replica.topology, transfers=(moves,)))


@pytest.mark.parametrize("trouble", [doubted, met_nobody, unreadable, moving])
def test_replica_that_would_not_count_towards_r_gives_no_digest_or_direct_read(
    trouble: Any,
) -> None:
    rig = CoordinatorRig(away=[3])
    trouble(rig)
    assert direct_digest(rig, HELD) == NO_DIGEST
    assert direct_read(rig, HELD) is None


def test_no_digest_is_given_while_replication_settings_change() -> None:
    altered = replace(DEFAULT, other=ReplicationSettings(3, 3, 1), stage=TransferStage.FILLING)
    assert direct_digest(CoordinatorRig(away=[3]), HELD, keyspace=altered) == NO_DIGEST


def test_non_replica_gives_no_digest() -> None:
    rig = CoordinatorRig(5, away=[3, 4, 5])
    key = owned_by(rig.replica.topology, ME, is_owner=False)
    assert direct_digest(rig, None, key=key) == NO_DIGEST


def test_direct_read_of_an_unsynced_write_waits_until_it_is_durable() -> None:
    rig = CoordinatorRig(away=[3])
    begin_with(rig, HELD)
    rig.replica._unsynced.add(KEY, 1)
    assert direct_read(rig, HELD) is None
    (result,) = rig.out.held_clients[SESSION]
    assert isinstance(result, GetResult)
    assert result.value == b"v"
