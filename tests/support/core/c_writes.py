"""The C extension's write functions, each checked against the Python definition of a write.

The C functions may decline any input. If they return a record, it must be the one that decoding,
applying and encoding in Python gives.
"""

from __future__ import annotations

import pytest

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, COUNTER_WRITERS_KEPT
from kvnode.core.keys import StorageKey
from kvnode.core.replica import replica
from kvnode.core.replica.leaves import fingerprint
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import due_time
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import EMPTY, Vote, with_vote
from kvnode.core.versions.merge import accept, sync
from kvnode.core.versions.record import HAS_EXTENSION, decode, encode
from kvnode.core.versions.types.table import visible
from kvnode.core.writes.operation import Site

needs_c = pytest.mark.skipif(not HAS_EXTENSION, reason="the C extension is not built")


def c_put(write, stored, dot, voter):
    """Return the record that the C extension computes for a client's write, or None if it leaves
    that write to Python.
    """
    found = write.operation.apply_encoded(write, stored, dot, voter)
    if found is None:
        return None
    old = decode(write.key, stored) if stored else EMPTY
    assert write.operation.earlier_attempt(write, old) is None
    change = write.operation.apply(write, old, Site(dot, 0, 1 << 64, holds_all=True))
    _compare(found, write.key, stored, with_vote(change.record, Vote(voter, dot)))
    return found[0]


def c_increment(write, stored, dot, voter, now_ms):
    """Do as `c_put`, for an increment."""
    operation = write.operation
    found, number = operation.add_encoded(write, stored, dot, voter, now_ms)
    if found is None:
        return None
    old = decode(write.key, stored) if stored else EMPTY
    assert not operation.should_read(write, old, now_ms)
    change = operation.apply(write, old, Site(dot, now_ms, 1 << 64, holds_all=True))
    assert operation.outcome(write, change, [change.record], now_ms) == (0, 0, number)
    _compare(found, write.key, stored, with_vote(change.record, Vote(voter, dot)))
    return found[0]


def c_accept(key, stored, sent, voter):
    """Return the record that the C extension computes for a replicated write, or None if it leaves
    that write to Python. A repair has no `voter`.
    """
    given = key, stored, sent, voter, CONTEXT_ENTRIES_MAX
    found = replica._accept_encoded(*given) or replica._accept_count(*given, COUNTER_WRITERS_KEPT)
    if found is None:
        return None
    mine, theirs = decode(key, stored) if stored else EMPTY, decode(key, sent)
    dot = theirs.versions[0].dot
    if voter is None:
        merged = sync(mine, theirs)
    else:
        merged = with_vote(accept(mine, theirs, dot), Vote(voter, dot))
    _compare(found, key, stored, drop_duplicates(merged, mine, theirs))
    return found[0]


def _compare(found, key, stored, expected):
    data, (version,) = encode(key, expected), expected.versions
    versions = (version, *(decode(key, stored).versions if stored else ()))
    is_permanent = not any(each.is_tombstone or each.expires_ms for each in versions)
    if version.type_tag and (is_permanent := found[-1]):  # C may be unsure about a counter.
        for each in filter(None, (stored, data)):
            assert due_time(key, each) is None
            assert not visible(decode(key, each), 0)[0].expires_ms
    before = fingerprint(key, stored) if stored else 0
    after = fingerprint(key, data)
    assert found == (data, *version.dot, version.timestamp, before, after, is_permanent)


class General(Replica):
    """A replica that always decodes its records."""

    def _may_skip_decoding(self, key: StorageKey) -> bool:
        return False
