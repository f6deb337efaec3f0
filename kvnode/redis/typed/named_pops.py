"""Removes a member for a client that needs its value, once, however often the client retries.

The removal is conditional, so that only one caller gets the value, and the receipts of other calls
stay. A counter takes only plain writes, and a plain write erases the pop's own receipt. An attempt
therefore first writes two notes (kvnode.redis.values.pop_notes):

- Its own has the member's version, and the value if the client has read another. To insist on
  another read would starve the pop of a field that others keep incrementing.
- The second names the last call that has set out to remove this version of the member.

A pop takes its latch at a majority even in a keyspace without isolation. Otherwise two callers
could both delete a counter, and both get its value.

Invariant: a value that the client does not know is removed only after it has been noted.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from kvnode.core.ring.rights import Role
from kvnode.core.ring.topology import Consistency
from kvnode.core.typed_keys import KeyType
from kvnode.redis.execution.rights import require_role
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import Member, TypedKey, member_key
from kvnode.redis.values.attempts import is_counter
from kvnode.redis.values.pop_notes import note_of, read_note, write_notes
from kvnode.redis.values.rewrites import Target, has_rewritten
from kvproto.formats.conditional import Verdict
from kvproto.policy.command_retries import digest_of

_HEAD = struct.Struct(">Q?")
"""An attempt's note begins with the member's version, and whether its value follows."""


class Outcome(NamedTuple):
    """The result of a pop that needs no plain delete."""

    is_removed: bool
    member: Member | None = None
    """Set if this attempt has removed it. Its timestamp is that of the removal."""


def is_named_pop(session: Session, names: int) -> bool:
    """Return whether the removal of this many members must run as a `NamedPop`."""
    return session.terms.is_named_pop and names == 1


class NamedPop:
    """One attempt of a pop by name. `as_shown` is as in `TypedKey`."""

    def __init__(
        self, session: Session, key: bytes, key_type: KeyType, name: bytes,
        as_shown: Callable[[bytes], bytes] = bytes,
    ) -> None:  # fmt: skip
        assert session.terms.identified is not None
        if session.host.gate is not None:  # The response reveals the value.
            require_role(session.user(), Role.READ, session.keyspace, key)
        self._session, self._name, self._attempt = session, name, session.terms.identified
        self.key = TypedKey(session, key, key_type, writes=True, attempts={name: self._attempt})
        self.key.as_shown = as_shown
        is_regional = session.host.node.topology.is_multi_region
        self._is_local = is_regional and session.scope().level is Consistency.LOCAL
        """Whether the pop must not wait for other regions, and so can have no notes."""

    def run(self) -> Steps[Outcome | None]:
        """Remove the member and prepare the response, or return None if a plain delete must.

        Raises:
            CommandError: A request failed.
        """
        key, attempt = self.key, self._attempt
        (read,) = yield from key.open_with(key.reads([self._name]))
        member = key.member_in(self._name, read)
        for number in reversed(range(0 if self._is_local else attempt.number)):
            if (yield from self._has_removed(number, member, has_receipts=not is_counter(read))):
                return Outcome(is_removed=True)
        if key.earlier_write(self._name) or (member is None and is_counter(read)):
            return None  # An earlier attempt's plain delete must be completed or hidden.
        if member is None:
            return Outcome(is_removed=False)
        value = key.as_shown(member.value)
        unknown = None if digest_of(value) == attempt.known_digest else value
        self._respond_with(unknown)
        if not (yield from self._note(member.timestamp, unknown)):
            return None if unknown is None else Outcome(is_removed=False)
        seen = yield from key.remove_if_unchanged(member, attempt)
        if seen.verdict is Verdict.WON:
            return Outcome(True, member._replace(timestamp=seen.version))
        if seen.verdict is Verdict.UNSUITABLE and seen.value == member.value:
            return None
        raise CommandError("the member has changed during the command", "TRYAGAIN")

    def _respond_with(self, unknown: bytes | None) -> None:
        attempt = self._attempt
        attempt.replaced = attempt.known_digest if unknown is None else digest_of(unknown)
        attempt.replaced_value = unknown

    def _note(self, version: int, unknown: bytes | None) -> Steps[bool]:
        """Write the notes, and return whether that was possible."""
        session, attempt = self._session, self._attempt
        note = _HEAD.pack(version, unknown is not None) + (unknown or b"")
        if self._is_local or len(note) > session.host.limits.value_bytes:
            return False
        notes = {
            note_of(attempt.call_id, attempt.number): note,
            self._remover_of(version): attempt.call_id,
        }
        try:
            attempt.began = yield from write_notes(session, self.key.key, notes)
        except CommandError as error:
            if error.code != "NOREPLICAS":  # A plain delete needs no majority.
                raise
            return False
        return True

    def _has_removed(self, number: int, now: Member | None, *, has_receipts: bool) -> Steps[bool]:
        """Return whether an earlier attempt has removed the member, and if so prepare the response.

        If a plain write has ended the noted version instead, the pop counts as just before it.
        """
        session, key, attempt = self._session, self.key.key, self._attempt
        note = yield from read_note(session, key, note_of(attempt.call_id, number))
        if note.value is None:
            return False
        version, has_value = _HEAD.unpack_from(note.value)
        probe = replace(attempt, began=note.version)
        target = Target(key, member_key(self._name), attempt=probe)
        has_won = has_receipts and (yield from has_rewritten(session, target, [number]))
        is_gone = now is None or now.timestamp != version
        if not has_won and is_gone and (probe.has_lost_receipt or not has_receipts):
            remover = yield from read_note(session, key, self._remover_of(version))
            has_won = remover.value == attempt.call_id
        if has_won:
            self._respond_with(note.value[_HEAD.size :] if has_value else None)
        return has_won

    def _remover_of(self, version: int) -> bytes:
        return version.to_bytes(8) + self._name
