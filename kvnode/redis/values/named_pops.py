"""Lets the retry of a pop by name return the value that an earlier attempt has removed.

Usually the client has read that value, and the member's record lists the attempt's delete
(kvnode.redis.values.attempts). An attempt needs notes (kvnode.redis.values.pop_notes) in two cases:

- The value has changed since the client's read. To insist on another read would starve the pop of a
  field that others keep incrementing.
- The value is an integer. An increment makes the record a counter, which lists no earlier writes.
  A second note therefore names the last call that has set out to remove this version of the field.

Invariant: a value that the client does not know is removed only after it has been noted.
"""

from __future__ import annotations

from kvnode.core.messages.events import GetResult
from kvnode.core.typed_keys import MemberKey
from kvnode.redis.procedures.steps import Steps, execute
from kvnode.redis.protocol.arguments import integer_or_none
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Attempt
from kvnode.redis.values.attempts import OwnWrite, is_counter, write_id_of
from kvnode.redis.values.pop_notes import note_of, read_note, write_notes
from kvnode.runtime.clients.requests import Read
from kvproto.policy.command_retries import digest_of

_VERSION_BYTES = 8
"""An attempt's note has the member's timestamp, and then its value."""


class NamedPop:
    """One attempt to remove a member, whose client needs the value and has sent `known_digest`."""

    def __init__(self, session: Session, key: bytes, member: MemberKey, attempt: Attempt) -> None:
        self._session, self._key, self._member, self._attempt = session, key, member, attempt

    def prepare(self, own: OwnWrite, read: GetResult, found: bytes | None) -> Steps[OwnWrite]:
        """Return the removal that the attempt must make, and prepare its response.

        Args:
            own: The removal, as far as the member's record shows.
            read: The read of the member.
            found: The member's value, in the form whose digest the client computes.

        Raises:
            CommandError: A request failed, and this attempt has removed nothing.
        """
        attempt = self._attempt
        if own.number < attempt.number:  # The record lists an earlier attempt's delete.
            if own.digest not in (0, attempt.known_digest):
                _, found = yield from self._noted_by(own.number)
        elif is_counter(read) and (count := (yield from self._removed_count(read, found))):
            own, found = OwnWrite(write_id_of(attempt, count), is_earlier=True), count
        if not (own.is_earlier or found is None or (yield from self._note(read, found))):
            attempt.replaced_value = found
            return OwnWrite(write_id_of(attempt, None), is_earlier=True)  # Nothing is written.
        attempt.replaced = own.digest
        if digest_of(found) == own.digest != attempt.known_digest:
            attempt.replaced_value = found
        return own

    def _note(self, read: GetResult, value: bytes) -> Steps[bool]:
        """Write the notes that a retry would need, and return whether the value may be removed."""
        attempt, version = self._attempt, read.timestamp
        is_known = digest_of(value) == attempt.known_digest
        is_count = integer_or_none(value) is not None
        if is_known and not is_count:
            return True
        if _VERSION_BYTES + len(value) > self._session.host.limits.value_bytes:
            return is_known
        notes = {note_of(attempt.call_id, attempt.number): version.to_bytes(_VERSION_BYTES) + value}
        if is_count:
            notes[self._remover_of(version)] = attempt.call_id
        try:
            yield from write_notes(self._session, self._key, notes)
        except CommandError as error:
            if error.code != "NOREPLICAS":
                raise
            return is_known  # The removal itself needs no majority.
        # A node that has stalled meanwhile has lost its latch, and would remove later increments.
        again: GetResult = yield from execute(Read(self._session.keyspace, self._member, self._key))
        if (again.timestamp, again.value) != (version, read.value):
            raise CommandError("the member has changed during the command", "TRYAGAIN")
        return True

    def _removed_count(self, read: GetResult, found: bytes | None) -> Steps[bytes | None]:
        """Return the value that an earlier attempt has removed from a counter, if there is one.

        If a plain write has ended the noted version instead, the pop counts as just before it.
        """
        for number in reversed(range(self._attempt.number)):
            version, value = yield from self._noted_by(number)
            if value is not None and (found is None or read.timestamp != version):
                remover = yield from self._read(self._remover_of(version))
                if remover == self._attempt.call_id:
                    return value
        return None

    def _noted_by(self, number: int) -> Steps[tuple[int, bytes | None]]:
        note = yield from self._read(note_of(self._attempt.call_id, number))
        if note is None:
            return 0, None
        return int.from_bytes(note[:_VERSION_BYTES]), note[_VERSION_BYTES:]

    def _remover_of(self, version: int) -> bytes:
        return version.to_bytes(_VERSION_BYTES) + self._member

    def _read(self, name: bytes) -> Steps[bytes | None]:
        return (yield from read_note(self._session, self._key, name)).value
