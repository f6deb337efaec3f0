"""The codes in `Reply.answer` and `ReplicaReport.answer`, which say how one node responded.

They travel on the wire, so they never change. An answer is a code, which may be followed by a colon
and an explanation for people.
"""

from __future__ import annotations

from typing import Final

RECORD: Final = "record"
ABSENT: Final = "absent"
KEEPS_NOTHING: Final = "keeps nothing"
ACKNOWLEDGED: Final = "acknowledged"
REFUSED: Final = "refused"
UNREACHED: Final = "unreached"
PENDING: Final = "pending"
ABSTAINED: Final = "abstained"
DAMAGED: Final = "damaged"

ANSWERED: Final = frozenset({RECORD, ABSENT})
"""The codes which mean that the replica read its data successfully."""
REACHED: Final = ANSWERED | {KEEPS_NOTHING, ACKNOWLEDGED}
"""The codes which show that the coordinator could reach the replica."""
UNREADABLE: Final = frozenset({ABSTAINED, DAMAGED})
"""The codes of a replica whose record is damaged."""


def code_of(answer: str) -> str:
    """Return an answer without its explanation."""
    return answer.partition(":")[0]
