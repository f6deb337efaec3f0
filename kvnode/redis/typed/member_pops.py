"""Makes the pop of a set or a sorted set count once, however often its client repeats it.

The node chooses the member, so a retry learns that choice from the earlier attempts' notes
(kvnode.redis.values.pop_notes). The member's receipts then show whether one of them has removed it.

Invariant: a retry chooses a member only when no earlier attempt has removed one, or still can.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.terms import Attempt
from kvnode.redis.typed.keys import TypedKey, member_key
from kvnode.redis.values.pop_notes import note_of, read_note, write_notes
from kvnode.redis.values.rewrites import LOST_RECEIPT, Target, has_rewritten
from kvproto.formats.reasons import Reason


def note_choices(key: TypedKey, values: Iterable[bytes]) -> Steps[list[Attempt]]:
    """Record the stored values that a pop is going to remove conditionally.

    Returns:
        The attempt that must remove each value, or none if the pop has no call id. A shared call
        has an attempt for each of its commands.

    Raises:
        CommandError: A note may be missing.
    """
    attempts = dict.fromkeys(key.session.terms.attempts)
    unserved = (each for each in attempts if each.call_id and each.popped is None)
    if chosen := dict(zip(unserved, values, strict=False)):
        notes = {note_of(each.call_id, each.number): value for each, value in chosen.items()}
        version = yield from write_notes(key.session, key.key, notes)
        for each in chosen:  # A member that is newer than the call has no receipts from its start.
            each.began = version
    return [*chosen]


def earlier_pop(key: TypedKey, name_of: Callable[[bytes], bytes]) -> Steps[bytes | None]:
    """Return the stored value that an earlier attempt has popped. A retry must call this first.

    Args:
        key: It need not be open.
        name_of: Returns the name of the member with a stored value.

    Raises:
        CommandError: A request failed, or the member has been written again and has no receipts.
    """
    session = key.session
    if (attempt := session.terms.identified) is None:
        return None
    for number in reversed(range(attempt.number)):
        note = yield from read_note(session, key.key, note_of(attempt.call_id, number))
        if note.value is None:
            continue
        probe = replace(attempt, began=note.version)
        target = Target(key.key, member_key(name_of(note.value)), attempt=probe)
        if (yield from has_rewritten(session, target, [number])):
            yield from key.open()
            yield from key.after_removal()
            return note.value
        if probe.has_lost_receipt:
            raise CommandError(LOST_RECEIPT, "UNCERTAIN", reason=Reason.RECEIPT_LOST)
    return None
