"""Rewrite: a plain put or delete of a member that keeps the member's receipts.

A command that holds a key's exclusive latch at a majority needs no Paxos round to change a member
depending on its value. A put would erase the receipts, though, and the retry of another client's
conditional write could no longer learn its outcome (kvnode.core.versions.receipts).

The receipts come from the caller's read, because the coordinator's record may be stale. Only a node
issues this operation, because they are not validated.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvnode.core.versions.dvvset import Dot, Version
from kvnode.core.versions.paxos_note import (
    RewriteNote,
    encode_rewrite_note,
    is_proposal,
    is_rewrite,
    latest_stamp,
    paxos_note_of,
    rewrite_note_of,
)
from kvnode.core.versions.receipts import trim_receipts
from kvnode.core.writes.operation import ClientWrite
from kvnode.core.writes.put import _Overwrite


@dataclass(slots=True)
class Rewrite(_Overwrite):
    """Stores a member's value, with the horizon and the receipts of the version that was read."""

    note: RewriteNote
    value: bytes = b""

    @staticmethod
    def of(value: bytes | None, versions: Sequence[Version], now_ms: int) -> Rewrite:
        """Return the operation that stores a member, or removes it if `value` is None.

        Args:
            value: The member's new value.
            versions: The member's versions, from a read of a majority. None may be a counter's.
                The write's timestamp must exceed theirs.
            now_ms: The wall-clock time, by which old receipts are dropped.
        """
        horizon, receipts = _note_in(versions)
        receipts, horizon = trim_receipts(receipts, horizon, now_ms)
        note = RewriteNote(horizon, receipts)
        return RewriteDelete(note) if value is None else Rewrite(note, value)

    def _version(self, write: ClientWrite, dot: Dot, extension: bytes) -> Version:
        # A horizon from a wrong clock would bar all conditional writes until that time. The limit
        # is the horizon that a put would set.
        note = RewriteNote(min(self.note.horizon, write.timestamp), self.note.receipts)
        return super(Rewrite, self)._version(write, dot, encode_rewrite_note(note) + extension)


@dataclass(slots=True)
class RewriteDelete(Rewrite):
    """A rewrite that stores a tombstone."""

    is_tombstone = True
    frees_space = True


def _note_in(versions: Sequence[Version]) -> RewriteNote:
    """Return the horizon and the receipts of a member, whose newest version counts."""
    newest = max(versions, key=lambda one: (one.timestamp, one.dot), default=None)
    extension = b"" if newest is None else newest.extension
    if is_proposal(extension):
        return RewriteNote(*paxos_note_of(extension)[1:])
    if is_rewrite(extension):
        return rewrite_note_of(extension)
    return RewriteNote(max(map(latest_stamp, versions), default=0), b"")
