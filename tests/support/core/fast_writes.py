"""The fast path's functions, each checked against the general path.

They may decline any input. If they return a record, it must be the one that decoding, applying and
encoding gives.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.core.replica import fast_path
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import due_time
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import EMPTY, Vote, with_vote
from kvnode.core.versions.merge import accept, sync
from kvnode.core.versions.record import decode, encode, encode_vote, parse_single
from kvnode.core.versions.types.table import is_permanent, visible
from kvnode.core.writes.operation import Site


def fast_write(write, stored, dot, voter, now_ms=0):
    """Return the record that the fast path computes for a put or an increment, or None."""
    key, operation = write.key, write.operation
    mine = parse_single(key, stored) if stored else None
    if stored and mine is None:
        return None
    found = fast_path.apply_at_coordinator(write, mine, dot, encode_vote(voter), now_ms)
    if found is None:
        return None
    version, encoded = found
    old = decode(key, stored) if stored else EMPTY
    assert operation.earlier_attempt(write, old) is None
    assert not operation.should_read(write, old, now_ms)
    change = operation.apply(write, old, Site(dot, now_ms, 1 << 64, holds_all=True))
    newer, _, number = operation.outcome(write, change, [change.record], now_ms)
    assert (newer, number) == (0, operation.number_in(version))
    return _compared(encoded, key, with_vote(change.record, Vote(voter, dot)))


def fast_accept(key, stored, sent, voter):
    """Return the record that the fast path computes for a replicated write, or None. A repair has
    no `voter`.
    """
    held, received = parse_single(key, stored) if stored else None, parse_single(key, sent)
    if received is None or (stored and held is None):
        return None
    if voter is None:
        found = fast_path.apply_repair(key, held, received)
    else:
        found = fast_path.apply_at_replica(key, held, received, encode_vote(voter))
    if found is None:
        return None
    mine, theirs = decode(key, stored) if stored else EMPTY, decode(key, sent)
    dot = theirs.versions[0].dot
    if voter is None:
        merged = sync(mine, theirs)
    else:
        merged = with_vote(accept(mine, theirs, dot), Vote(voter, dot))
    return _compared(found, key, drop_duplicates(merged, mine, theirs))


def _compared(found, key, expected):
    data = encode(key, expected)
    assert found == data
    if is_permanent(parse_single(key, data)):
        assert due_time(key, data) is None
        assert not visible(expected, 0)[0].expires_ms
    return data


class General(Replica):
    """A replica that never takes the fast path."""

    def _may_take_fast_path(self, key: StorageKey) -> bool:
        return False
