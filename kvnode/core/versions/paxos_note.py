"""The note that marks a version as a Paxos proposal of a conditional write.

The key's ordinary record is the Paxos register: an accepted proposal is a version that carries its
ballot. The note is stored in `Version.extension`, before the list of replaced writes
(kvnode.core.versions.duplicates):

    u8 4 | ballot | u64 horizon | u16 bytes of receipts | receipts
    ballot: u64 topology epoch | u64 round | u64 actor of the proposer

Integers are big-endian, so ballots compare correctly as bytes. kvnode.core.versions.receipts
describes the receipts and the horizon.

A *rewrite* (kvnode.core.writes.rewrite) is a plain write, and no proposal. Its note has no ballot:

    u8 5 | u64 horizon | u16 bytes of receipts | receipts

Invariant: a merged record has at most one proposal, the one with the highest ballot and dot. Like
the rule for duplicates, this converges, but is not associative beside plain writes.
"""

from __future__ import annotations

import struct
from typing import NamedTuple, NewType

from kvnode.core.versions.dvvset import Dot, Version
from kvnode.core.versions.receipts import RECEIPT_BYTES, latest_request

Ballot = NewType("Ballot", bytes)
"""An encoded Paxos ballot for the keys of one partition."""

_TAG = b"\x04"
_BALLOT = struct.Struct(">QQQ")
_HEAD = struct.Struct(f">c{_BALLOT.size}sQH")
_REWRITE_TAG = b"\x05"
_REWRITE_HEAD = struct.Struct(">cQH")
_HEAD_BYTES = {_TAG: _HEAD.size, _REWRITE_TAG: _REWRITE_HEAD.size}
BALLOT_BYTES = _BALLOT.size
NO_BALLOT = Ballot(bytes(BALLOT_BYTES))
"""A ballot that is lower than that of any proposal."""


class PaxosNote(NamedTuple):
    """The Paxos state that a proposal carries."""

    ballot: Ballot
    horizon: int
    receipts: bytes


class RewriteNote(NamedTuple):
    """The Paxos state that a rewrite has taken over from the version that it replaced."""

    horizon: int
    receipts: bytes


def make_ballot(epoch: int, round_: int = 0, actor: int = 0) -> Ballot:
    """Encode a ballot. With the defaults it is lower than all proposals of the epoch."""
    return Ballot(_BALLOT.pack(epoch, round_, actor))


def split_ballot(ballot: bytes) -> tuple[int, int, int]:
    """Return a ballot's topology epoch, round and proposer."""
    return _BALLOT.unpack(ballot)


def is_proposal(extension: bytes) -> bool:
    """Return whether a version's `extension` field marks it as the result of a conditional call."""
    return extension[:1] == _TAG


def ballot_of(version: Version) -> Ballot:
    """Return the ballot under which a version was proposed, or NO_BALLOT for a plain write."""
    return ballot_in(version.extension) if version.extension[:1] == _TAG else NO_BALLOT


def ballot_in(extension: bytes) -> Ballot:
    """Return the ballot in a proposal's `extension` field."""
    return Ballot(extension[1 : 1 + BALLOT_BYTES])


def paxos_note_of(extension: bytes) -> PaxosNote:
    """Decode the note of a proposal from the start of its `extension` field."""
    _, ballot, horizon, size = _HEAD.unpack_from(extension)
    return PaxosNote(ballot, horizon, extension[_HEAD.size : _HEAD.size + size])


def encode_paxos_note(note: PaxosNote) -> bytes:
    """Encode a note for the start of a version's `extension` field."""
    return _HEAD.pack(_TAG, note.ballot, note.horizon, len(note.receipts)) + note.receipts


def is_rewrite(extension: bytes) -> bool:
    """Return whether a version's `extension` field marks it as the result of a rewrite."""
    return extension[:1] == _REWRITE_TAG


def rewrite_note_of(data: bytes) -> RewriteNote:
    """Decode the note of a rewrite from the start of `data`.

    Raises:
        ValueError: The data does not begin with a complete note.
    """
    if is_rewrite(data) and len(data) >= (at := _REWRITE_HEAD.size):
        _, horizon, size = _REWRITE_HEAD.unpack_from(data)
        if len(data) >= at + size and not size % RECEIPT_BYTES:
            return RewriteNote(horizon, data[at : at + size])
    raise ValueError("a rewrite must begin with a horizon and complete receipts")


def encode_rewrite_note(note: RewriteNote) -> bytes:
    """Encode a rewrite's note for the start of a version's `extension` field."""
    return _REWRITE_HEAD.pack(_REWRITE_TAG, note.horizon, len(note.receipts)) + note.receipts


def without_paxos_note(extension: bytes) -> bytes:
    """Return a version's `extension` field without the note of a proposal or a rewrite."""
    if (head := _HEAD_BYTES.get(extension[:1])) is None:
        return extension
    return extension[head + int.from_bytes(extension[head - 2 : head]) :]


def latest_stamp(version: Version) -> int:
    """Return the latest timestamp in a version, including those of a proposal's receipts."""
    if not is_proposal(version.extension):
        return version.timestamp
    _, horizon, receipts = paxos_note_of(version.extension)
    return max(version.timestamp, horizon, latest_request(receipts))


def keep_highest_ballot(kept: dict[Dot, Version]) -> None:
    """Remove all proposals from `kept` except the one with the highest ballot and dot.

    Timestamps do not decide, because a proposal that failed can be newer than the chosen one.
    """
    ranked = sorted(
        (ballot_of(version), dot) for dot, version in kept.items() if is_proposal(version.extension)
    )
    for _, dot in ranked[:-1]:
        del kept[dot]
