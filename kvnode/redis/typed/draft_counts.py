"""Corrects the sizes and ranks of a stored key by the drafts that wait in a buffer.

The replicas' summaries (kvnode.redis.typed.summaries) know only the stored members. A *tally* keeps
the places that the drafts remove and add in order. It looks at each change of a draft once, and
repeats no question. A loop that changes a key and counts it therefore costs the same in each step.

Invariant: a tally ends with its drafts, so the stored members that it counts never include them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from sortedcontainers import SortedList

from kvnode.core.jobs.summaries.summary import Answer, PlaceOf, Question
from kvnode.core.messages.events import GetResult
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.values.buffer import WriteBuffer
from kvnode.redis.values.draft_scans import MemberDrafts

AskReplicas: TypeAlias = Callable[[Question], Steps[Answer | None]]


class NoAnswer(Exception):
    """The replicas have not answered a question about the stored members."""


class Tally:
    """How the drafts change the members of one type that lie above one watermark.

    Args:
        place_of: Defines the order.
        is_replaced: Whether no stored member counts.
    """

    def __init__(self, place_of: PlaceOf, *, is_replaced: bool) -> None:
        self._place_of = place_of
        self.stored_total = 0 if is_replaced else None
        """The number of stored members, once it is known."""
        self._answers: dict[Question, Answer] = {}
        self._removed: SortedList[bytes] = SortedList()
        """The stored places of the members that have drafts."""
        self._added: SortedList[bytes] = SortedList()
        """The places that their drafts give them."""
        self._places: dict[bytes, bytes | None] = {}
        """By entry key, the place of each draft as of the first `_counted` changes."""
        self._counted = 0

    def catch_up(self, key: TypedKey, drafts: MemberDrafts, buffer: WriteBuffer) -> Steps[None]:
        """Count the changes since the last call. `stored_total` must be known.

        Raises:
            CommandError: A read failed.
        """

        def place_of(entry: bytes, member: GetResult) -> bytes | None:
            if member.value is None or member.timestamp <= key.watermark:
                return None
            return self._place_of(entry[len(MEMBER_MARK) :], member.value)

        prefix, recent = MEMBER_MARK + key.key_type.letter, drafts.changes[self._counted :]
        changed = [entry for entry in dict.fromkeys(recent) if entry.startswith(prefix)]
        if self.stored_total:
            yield from buffer.load_members(key.session.keyspace, key.key, changed)
        self._counted = len(drafts.changes)
        for entry in changed:
            draft = drafts.by_entry[entry]
            if entry in self._places:
                if earlier := self._places[entry]:
                    self._added.remove(earlier)
            elif self.stored_total and (stored := place_of(entry, draft.stored)):
                self._removed.add(stored)
            place = self._places[entry] = place_of(entry, draft.shown(key.now_ms))
            if place:
                self._added.add(place)

    def count_stored(self, question: Question, ask: AskReplicas) -> Steps[None]:
        """Find `stored_total`, from the summaries that a question is going to need.

        Raises:
            NoAnswer: The command must scan instead.
        """
        if self.stored_total is None:
            total = Question(position=0 if question.needs_order else None)
            self.stored_total = (yield from self._stored(total, ask)).total

    def answer(self, question: Question, ask: AskReplicas) -> Steps[Answer]:
        """Return the answer that the replicas will give after the commit, without a fingerprint.

        Raises:
            NoAnswer: The command must scan instead.
        """
        assert self.stored_total is not None
        start, end, position, _ = question
        total = self.stored_total + len(self._added) - len(self._removed)
        low = (yield from self._rank(start, ask)) if start else 0
        ranks = range(low, (yield from self._rank(end, ask)) if end else total)
        if position is None or not -len(ranks) <= position < len(ranks):
            return Answer(0, len(ranks), None)
        return Answer(0, len(ranks), (yield from self._place_at(ranks[position], ask)))

    def _place_at(self, rank: int, ask: AskReplicas) -> Steps[bytes | None]:
        """Return the place of the member that `rank` others precede."""
        added = yield from _count_up_to(self._added, rank, lambda each: self._rank(each, ask))
        if added and (yield from self._rank(last := self._added[added - 1], ask)) == rank:
            place: bytes = last
            return place
        kept = rank - added
        removed = yield from _count_up_to(self._removed, kept, lambda x: self._kept_before(x, ask))
        return (yield from self._stored(Question(position=kept + removed), ask)).place

    def _rank(self, place: bytes, ask: AskReplicas) -> Steps[int]:
        """Return the number of members before a place."""
        added: int = self._added.bisect_left(place)
        return added + (yield from self._kept_before(place, ask))

    def _kept_before(self, place: bytes, ask: AskReplicas) -> Steps[int]:
        """Return the number of stored members before a place that have no draft."""
        removed: int = self._removed.bisect_left(place)
        return (yield from self._stored(Question(end=place), ask)).total - removed

    def _stored(self, question: Question, ask: AskReplicas) -> Steps[Answer]:
        if self.stored_total == 0:
            return Answer(0, 0, None)
        if question not in self._answers:
            if (answer := (yield from ask(question))) is None:
                raise NoAnswer
            self._answers[question] = answer
        return self._answers[question]


def _count_up_to(
    places: SortedList[bytes], most: int, rank_of: Callable[[bytes], Steps[int]]
) -> Steps[int]:
    """Return the number of places whose rank is at most `most`, by bisection."""
    low, high = 0, len(places)
    while low < high:
        middle = (low + high) // 2
        if (yield from rank_of(places[middle])) <= most:
            low = middle + 1
        else:
            high = middle
    return low
