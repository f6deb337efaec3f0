"""Converts between a key's record and the state that conditional operations work on.

On a key that is written only conditionally, the record has at most one version, which holds the
whole state. This module also defines what happens if plain writes are mixed in:

- A plain version is the current value. It has no receipts, so the horizon rises to its timestamp.
- A rewrite (kvnode.core.writes.rewrite) is a plain version that counts as a successful conditional
  write, and keeps the earlier horizon and receipts.
- Beside a proposal, a plain version is ignored unless it is newer than the proposal's horizon.
  Otherwise a tombstone that one replica has not purged yet could undo a later conditional write.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.core.keys import StorageKey
from kvnode.core.ring.topology import Resolve
from kvnode.core.typed_keys import type_in, wrong_type
from kvnode.core.versions.duplicates import WriteIdentity, encode_replaced, identity_of
from kvnode.core.versions.dvvset import Record, Version, assemble, trim_context, with_event
from kvnode.core.versions.hlc import Timestamp, timestamp
from kvnode.core.versions.paxos_note import (
    NO_BALLOT,
    Ballot,
    PaxosNote,
    ballot_of,
    encode_paxos_note,
    is_proposal,
    is_rewrite,
    latest_stamp,
    paxos_note_of,
    rewrite_note_of,
    without_paxos_note,
)
from kvnode.core.versions.receipts import Receipt, encode_receipt, latest_request
from kvnode.core.versions.record import make_version
from kvnode.core.versions.resolve import Confidence, decide
from kvnode.core.versions.types.table import (
    type_of,
    visible,
    without_replaced_tombstones,
)
from kvnode.core.writes.operation import InvalidWrite, Site
from kvproto.formats.conditional import ConditionalResult, Verdict
from kvproto.formats.reasons import Reason
from kvproto.formats.reserved import MANIFEST_MARK

_EARLIEST = timestamp(1)
"""The lowest timestamp of a tombstone, because the tombstone index reserves the time 0."""


class Register(NamedTuple):
    """The state of one key."""

    value: bytes | None
    """The value, or None if the key is absent."""
    version: int
    """The timestamp of the last write, also if the key is absent. Later writes exceed it."""
    expires_ms: int
    """When the value expires, or 0. With a change feed, it stays after the value has expired."""
    horizon: int
    receipts: bytes


def current_version(
    record: Record,
    resolve: Resolve,
    site: Site,
    *,
    is_raw: bool = False,
    takes_newest: bool = False,
) -> Version | None:
    """Return the version that holds the key's current value, or None if the record is empty.

    With `is_raw`, that value may be the manifest of a large value. `takes_newest` is for the
    members of typed keys, of which a read shows the newest version. An older tombstone from the
    cleanup job would otherwise replace a proposal.

    Raises:
        InvalidWrite: Conditional operations cannot work on this key.
    """
    if not record.versions:
        return None
    if type_of(record).is_convergent:
        record = without_replaced_tombstones(record, site.now_ms)
        if type_of(record).is_convergent:
            raise _unsuitable_error(record, site.now_ms)
    current = record.versions[0]
    if takes_newest:
        current = max(record.versions, key=lambda one: (one.timestamp, one.dot))
    elif len(record.versions) > 1:
        current = _among_siblings(record, resolve, site.now_ms)
    if not is_raw and not current.is_absence(site.now_ms):
        require_whole(current.value)
    return current


def require_whole(value: bytes) -> None:
    """Raise InvalidWrite if a key's value is the manifest of a large value."""
    if value.startswith(MANIFEST_MARK):
        raise InvalidWrite(
            "the key holds a large value that is stored in parts, which conditional calls cannot "
            "read or replace"
        )


def _unsuitable_error(record: Record, now_ms: int) -> InvalidWrite:
    shown = visible(record, now_ms)[0]
    if (found := type_in(shown.value)) is not None:
        return InvalidWrite(wrong_type(found), Reason.WRONG_TYPE)
    return InvalidWrite("the key is a counter, and counters have no conditional calls")


def unsuitable(record: Record, resolve: Resolve, site: Site) -> ConditionalResult:
    """Return the result of a raw request for a key that `current_version` has refused."""
    shown = decide(record, owners=(), unanswered=0, now_ms=site.now_ms, resolve=resolve).winner
    assert shown is not None
    latest = max(plausible_stamps(record, site), default=0)
    if shown.is_absence(site.now_ms):
        return ConditionalResult(Verdict.UNSUITABLE, latest)
    return ConditionalResult(Verdict.UNSUITABLE, latest, shown.value, shown.expires_ms)


def plausible_stamps(record: Record, site: Site) -> list[int]:
    """Return the latest timestamp in each of a record's versions."""
    # A timestamp far in the future came from a wrong clock. No request could exceed it.
    return [stamp for stamp in map(latest_stamp, record.versions) if stamp < site.future]


def without_closed(record: Record, closed: Ballot) -> Record:
    """Return a record without a proposal whose ballot is below `closed`."""
    if closed == NO_BALLOT:
        return record
    kept = {
        one.dot: one
        for one in record.versions
        if not (is_proposal(one.extension) and ballot_of(one) < closed)
    }
    is_whole = len(kept) == len(record.versions)
    return record if is_whole else assemble(record.context, kept, record.votes)


def _among_siblings(record: Record, resolve: Resolve, now_ms: int) -> Version:
    proposal = next((one for one in record.versions if is_proposal(one.extension)), None)
    horizon = -1 if proposal is None else paxos_note_of(proposal.extension).horizon
    plain = {
        one.dot: one for one in record.versions if one is not proposal and one.timestamp > horizon
    }
    if proposal is not None and not plain:
        return proposal
    rivals = assemble(record.context, plain, record.votes)
    decision = decide(rivals, owners=(), unanswered=0, now_ms=now_ms, resolve=resolve)
    if decision.confidence is Confidence.SIBLINGS:
        raise InvalidWrite(
            f"the key has {len(plain)} concurrent values (siblings): merge them with a plain put "
            "before a conditional call"
        )
    assert decision.winner is not None
    return decision.winner


def register_of(record: Record, current: Version | None, reaped: int, site: Site) -> Register:
    """Return the state of a key, given its current version and its partition's `reaped` mark."""
    if current is None:
        return Register(None, reaped, 0, reaped, b"")
    value = None if current.is_tombstone else current.value
    if is_proposal(current.extension):
        _, horizon, receipts = paxos_note_of(current.extension)
    elif is_rewrite(current.extension):
        horizon, receipts = rewrite_note_of(current.extension)
        if not receipts:  # Only a horizon that comes from a proposal covers the purged records.
            horizon = max(horizon, reaped)
        # Once the version is proposed again, only this receipt shows when it was written, and that
        # it was no assignment. A rewrite does not store it, so a series of them displaces no other.
        stamp = current.timestamp
        receipts += encode_receipt(Receipt(current.write_id, stamp, Verdict.WON, stamp, 0))
    else:
        horizon, receipts = max([reaped, *plausible_stamps(record, site)]), b""
    return Register(value, current.timestamp, current.expires_ms, horizon, receipts)


def propose(key: StorageKey, record: Record, state: Register, ballot: Ballot, site: Site) -> Record:
    """Return the record that proposes `state` under a ballot, and supersedes all of `record`.

    The proposal has no votes, so a concurrent plain write wins a conflict with it.
    """
    stamp = state.version
    if state.value is None:
        # A tombstone is purged a fixed time after its timestamp, and must outlive its receipts.
        stamp = max(stamp, state.horizon, latest_request(state.receipts), _EARLIEST)
    write_id = site.dot.actor.to_bytes(8) + site.dot.counter.to_bytes(8)
    note = encode_paxos_note(PaxosNote(ballot, state.horizon, state.receipts))
    version = make_version(
        key,
        dot=site.dot,
        timestamp=Timestamp(stamp),
        write_id=write_id,
        value=state.value or b"",
        expires_ms=state.expires_ms,
        is_tombstone=state.value is None,
        is_explicit=True,
        extension=note + _replaced_by(write_id, record.versions),
    )
    context = with_event(record.context, site.dot, holds_all=True)
    return Record(trim_context(context, (site.dot,)), (version,), ())


def _replaced_by(write_id: bytes, versions: tuple[Version, ...]) -> bytes:
    """List the plain writes that a proposal replaces, so that no late duplicate brings one back."""
    if len(versions) == 1 and is_proposal(versions[0].extension):
        return without_paxos_note(versions[0].extension)
    return encode_replaced(
        WriteIdentity(write_id, is_explicit=True),
        [identity_of(one) for one in versions if not is_proposal(one.extension)],
        [one.extension for one in versions],
    )
