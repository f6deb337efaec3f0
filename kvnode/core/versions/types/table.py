"""The table of value types, and the functions through which the store consults it.

Code that merges, reads, repairs or backs up records uses this module and names no type. A version
with an unknown tag is treated as a blob.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvnode.core.versions.dvvset import Dot, Record, Version, assemble
from kvnode.core.versions.layout import TOMBSTONE
from kvnode.core.versions.paxos_note import is_proposal, paxos_note_of
from kvnode.core.versions.record import Single
from kvnode.core.versions.types.base import CleanupRule, Crdt, EncodedState, ValueType
from kvnode.core.versions.types.blob import BLOB
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.counter_cleanup import CounterCleanup, is_lasting
from kvnode.core.versions.types.sketch import SKETCH, SketchCleanup

TYPES: Mapping[int, ValueType] = {
    BLOB.tag: BLOB,
    COUNTER.tag: COUNTER,
    SKETCH.tag: SKETCH,
}
_CRDTS = {tag: each for tag, each in TYPES.items() if isinstance(each, Crdt)}
CLEANUP_RULES: Mapping[int, CleanupRule] = {
    COUNTER.tag: CounterCleanup(),
    SKETCH.tag: SketchCleanup(),
}


def type_of(record: Record) -> ValueType:
    """Return a key's value type: the type of its first CRDT version, or else `BLOB` (opaque bytes).

    A record mixes types if a put's coordinator did not know the key's type.
    """
    for version in record.versions:
        found = TYPES.get(version.type_tag, BLOB)
        if found.is_convergent:
            return found
    return BLOB


def is_convergent(version: Version) -> bool:
    """Return whether a version belongs to a CRDT, such as a counter, and so is merged with
    concurrent versions instead of conflicting with them.
    """
    return TYPES.get(version.type_tag, BLOB).is_convergent


def includes(record: Single, other: Single) -> bool:
    """Return whether a CRDT's record has all of the state of another of its type, and more."""
    crdt, state, older = _CRDTS.get(record.type_tag), record.value(), other.value()
    if crdt is None or state == older:
        return False
    return crdt.dominates(crdt.decode(state), crdt.decode(older))


def is_permanent(record: Single) -> bool:
    """Return whether a record certainly neither expires, nor will be purged or cleaned up."""
    if record.expires_ms or record.flags & TOMBSTONE:
        return False
    tag = record.type_tag
    return not tag or (tag == COUNTER.tag and is_lasting(COUNTER.decode(record.value())))


def visible(record: Record, now_ms: int) -> tuple[Version, ...]:
    """Return the siblings that a reader sees at cluster time `now_ms`."""
    return type_of(record).visible(record.versions, now_ms)


def is_absence(record: Record, now_ms: int) -> bool:
    """Return whether a read finds no value in the record."""
    return all(version.is_absence(now_ms) for version in visible(record, now_ms))


def cleanup_due(record: Record) -> int | None:
    """Return the cutoff from which a record needs cleanup, in ms since 1970, or None for never."""
    rule = CLEANUP_RULES.get(type_of(record).tag)
    return None if rule is None else rule.due(record.versions)


def cleaned(record: Record, cutoff_ms: int) -> EncodedState | None:
    """Return the state that replaces a record in its cleanup. See `CleanupRule.clean`."""
    rule = CLEANUP_RULES.get(type_of(record).tag)
    return None if rule is None else rule.clean(record.versions, cutoff_ms)


def has_header(record: Record) -> bool:
    """Return whether a record is that of a typed key, or of a key that has been one."""
    return type_of(record) is COUNTER and COUNTER.state_of(record.versions).header is not None


def has_increments(record: Record) -> bool:
    """Return whether a record is a counter that has been incremented since its last put."""
    return type_of(record) is COUNTER and COUNTER.state_of(record.versions).has_increments()


def needs_sweep(record: Record, cutoff_ms: int) -> bool:
    """Return whether a record has a header whose members are due for a sweep at the cutoff."""
    due = COUNTER.state_of(record.versions).sweep_due() if type_of(record) is COUNTER else None
    return due is not None and due <= cutoff_ms


def without_replaced_tombstones(record: Record, now_ms: int) -> Record:
    """Return a record without its CRDT versions, if those are all tombstones and the key has an
    ordinary value again. Another replica has then purged the tombstones already.
    """
    plain = {one.dot: one for one in record.versions if not is_convergent(one)}
    has_state = any(is_convergent(one) and not one.is_tombstone for one in record.versions)
    if has_state or not plain or is_absence(record, now_ms):
        return record
    return assemble(record.context, plain, record.votes)


def ruling_proposal(record: Record) -> Version | None:
    """Return the conditional write that holds the value of a former counter or typed key."""
    proposal = next((one for one in record.versions if is_proposal(one.extension)), None)
    if proposal is None or type_of(record) is not COUNTER:
        return None
    state = COUNTER.state_of(record.versions)
    if state.base is None or not state.is_plain() or state.base.stamp > proposal.timestamp:
        return None
    return proposal if state.base.touched <= paxos_note_of(proposal.extension).horizon else None


def supersede(kept: dict[Dot, Version], merged: Sequence[Version]) -> None:
    """Let each value type that occurs in `merged` decide which of its versions stay in `kept`.

    See `ValueType.supersede` for the arguments.
    """
    for tag in sorted({version.type_tag for version in merged}):
        TYPES.get(tag, BLOB).supersede(kept, merged)
