"""Conditional operations on a key that was a counter or a typed key, and no longer is one.

Such a key keeps its CRDT state, the *remnant*, because old increments or members would otherwise
count again. A proposal is stored beside the remnant, and readers take it as the key's last put.

Invariants:
- A proposal travels with its remnant, so no replica combines it with an older one.
- The proposer changes a remnant only in ways that no reader sees, because the proposal may fail.
- A put, delete or touch that is newer than the proposal counts as any plain write does.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey, is_member
from kvnode.core.requests.conditional.register import (
    Register,
    plausible_stamps,
    propose,
    register_of,
    require_whole,
)
from kvnode.core.versions.dvvset import Dot, Record, with_versions
from kvnode.core.versions.paxos_note import Ballot
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.table import (
    is_convergent,
    ruling_proposal,
    type_of,
    without_replaced_tombstones,
)
from kvnode.core.writes.crdt import with_state
from kvnode.core.writes.operation import Site


def has_remnant(key: StorageKey, record: Record, now_ms: int) -> bool:
    """Return whether a record has the state of a counter or typed key that is gone or replaced."""
    if type_of(record) is not COUNTER or is_member(key):
        return False
    if ruling_proposal(record) is not None:
        return True
    if without_replaced_tombstones(record, now_ms) is not record:
        return False
    count = COUNTER.state_of(record.versions)
    return count.is_plain() or count.value(now_ms) is None


def register_beside_remnant(record: Record, reaped: int, site: Site, *, is_raw: bool) -> Register:
    """Return the state of a key that has a remnant.

    Raises:
        InvalidWrite: The key holds a large value, and the request is not raw.
    """
    count = _as_plain(COUNTER.state_of(record.versions), site)
    value, base = count.value(site.now_ms), count.base
    if value is not None and not is_raw:
        require_whole(value)
    if (proposal := ruling_proposal(record)) is not None:
        return register_of(record, proposal, reaped, site)
    assert base is not None
    stamps = [stamp for stamp in (base.stamp, base.touched) if stamp < site.future]
    horizon = max([reaped, *stamps, *plausible_stamps(record, site)])
    return Register(value, base.stamp, 0 if value is None else base.expires_ms, horizon, b"")


def propose_beside_remnant(
    key: StorageKey, record: Record, state: Register, ballot: Ballot, site: Site
) -> Record:
    """Return the record that proposes `state` under a ballot, and keeps the key's remnant."""
    count = COUNTER.state_of(record.versions)
    if not count.is_plain():
        stamp = max(one.timestamp for one in record.versions)
        restarted = COUNTER.encoded(_as_plain(count, site))
        record = with_state(key, record, COUNTER, restarted, stamp, site).record
        site = site._replace(dot=Dot(site.dot.actor, site.dot.counter + 1))
    remnant = filter(is_convergent, record.versions)
    return with_versions(propose(key, record, state, ballot, site), *remnant)


def _as_plain(count: CounterState, site: Site) -> CounterState:
    """Return a state in which an expired or emptied key has been deleted."""
    return count if count.is_plain() else count.restarted(site.now_ms, 0, is_sure=True)
