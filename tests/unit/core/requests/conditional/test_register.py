"""Tests for reading a key's state from its record, and for the records that proposals create."""

from __future__ import annotations

import pytest

from kvnode.core.requests.conditional.register import (
    Register,
    current_version,
    propose,
    register_of,
)
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import EMPTY
from kvnode.core.versions.merge import sync
from kvnode.core.versions.paxos_note import make_ballot
from kvnode.core.versions.receipts import Receipt, encode_receipt
from kvnode.core.versions.record import decode, encode, visible_value
from kvnode.core.writes.operation import InvalidWrite, Site
from tests.unit.core.builders import KEY, WALL_MS, dot, names, record, stamp, tombstone, version

RECEIPT = encode_receipt(Receipt(b"w" * 16, stamp(40), 1, stamp(5), 0))
STATE = Register(b"v", stamp(5), WALL_MS + 9_000, stamp(-100), RECEIPT)


def site(name="z1"):
    return Site(dot(name), WALL_MS, stamp(60_000), True)


def proposal(name, round_=1, state=STATE, before=EMPTY):
    return propose(KEY, before, state, make_ballot(1, round_, 1), site(name))


def state_of(held, resolve=Resolve.MAJORITY, reaped=0):
    return register_of(held, current_version(held, resolve, site()), reaped, site())


def test_a_proposal_stores_the_whole_state_and_reads_like_a_plain_value():
    data = encode(KEY, proposal("a1"))
    assert state_of(decode(KEY, data)) == STATE
    assert visible_value(KEY, data)[:3] == STATE[:3]


def test_of_two_proposals_the_higher_ballot_survives_although_it_is_older():
    low = proposal("a1", 1, STATE._replace(version=stamp(999)))
    high = proposal("b1", 2)
    assert names(sync(low, high)) == names(sync(high, low)) == ["b1"]


def test_an_absent_key_continues_from_the_purged_records_of_its_partition():
    assert state_of(EMPTY, reaped=77) == Register(None, 77, 0, 77, b"")


def test_a_tombstone_is_as_new_as_its_receipts_so_that_it_outlives_them():
    (deleted,) = proposal("a1", state=STATE._replace(value=None, expires_ms=0)).versions
    assert (deleted.is_tombstone, deleted.timestamp) == (True, stamp(40))


def test_a_concurrent_plain_write_is_the_current_value_and_voids_the_receipts():
    mixed = sync(proposal("a1"), record(version("b1", ms=1)))
    assert state_of(mixed) == Register(b"b1", stamp(1), 0, stamp(40), b"")


def test_a_plain_tombstone_below_the_horizon_does_not_undo_a_proposal():
    assert state_of(sync(proposal("a1"), record(tombstone("b1", -100)))) == STATE


def test_a_plain_write_from_a_wrong_clock_does_not_put_the_horizon_out_of_reach():
    state = state_of(record(version("a1", ms=3_600_000)), reaped=5)
    assert (state.version, state.horizon) == (stamp(3_600_000), 5)


def test_plain_siblings_are_resolved_as_a_read_resolves_them():
    siblings = record(version("a1"), version("b1", ms=1), votes=((1, "a1"), (2, "a1"), (3, "b1")))
    assert state_of(siblings).value == b"a1"
    assert state_of(siblings, Resolve.NEWEST).value == b"b1"
    with pytest.raises(InvalidWrite, match="2 concurrent values"):
        state_of(siblings, Resolve.SIBLINGS)
    assert names(sync(siblings, proposal("c1", before=siblings))) == ["c1"]
