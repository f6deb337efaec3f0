"""Gets the sizes and ranks of large keys from the replicas' summaries (kvnode.core.jobs.summaries).

Invariants:
- An answer is used only if a quorum of proven replicas has given it, with the same fingerprint,
  since the command began. It therefore reflects the same acknowledged writes as a quorum scan.
- A command that gets no answer scans, so a missing summary costs only time.
- A key whose stored members fit into one page of `SCANNED_MEMBERS` gets no summaries.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from kvnode.core.jobs.summaries.summary import Answer, PlaceOf, Question
from kvnode.core.keys import encode_key
from kvnode.core.ring.quorums import Quorum, are_met, quorums
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.redis.procedures.steps import Steps, Unbuffered, sleep
from kvnode.redis.protocol.replies import Reply
from kvnode.redis.state.list_entries import claim_in
from kvnode.redis.state.session import Session
from kvnode.redis.typed.draft_counts import NoAnswer, Tally
from kvnode.redis.typed.homes import call_replica, home_procedure, replicas_of
from kvnode.redis.typed.keys import Span, TypedKey
from kvnode.redis.values.buffer import WriteBuffer, buffer_of
from kvnode.redis.values.draft_scans import MemberDrafts

SCANNED_MEMBERS = 128
"""A command counts or skips fewer members than this without having summaries built."""
SIZE: Final = Question()
"""Requests the number of all members, for which a summary needs no order."""
_UNTIL: Final = "until the key has a [summary](../redis/data-types.md#sizes-and-ranks)."
SIZE_COST: Final = f"Its time grows with its result {_UNTIL}"
SKIP_COST: Final = f"Its time grows with the number of members that it skips {_UNTIL}"
"""These two sentences are for the command reference."""
_PAUSES_S: Final = (0, 0.001, 0.004, 0.016)
"""The pause before each round of requests. Replicas differ while a write is on its way to some."""
_TIMEOUT_S = 0.25
PLACES: Final[dict[int, PlaceOf]] = {
    KeyType.HASH: lambda name, _: name,
    KeyType.SET: lambda name, _: name,
    KeyType.LIST: lambda name, value: name if claim_in(value) is None else None,
    KeyType.STREAM: lambda name, _: None if name == KeyType.STREAM.letter else name,
}
"""The order of each type's members. Nodes compare places, so these must not change.

kvnode.redis.typed.zsets.reads adds the order of sorted sets.
"""


class Inquiry:
    """One question about an opened key, whose answer saves a command the rest of a scan."""

    def __init__(self, key: TypedKey, question: Question) -> None:
        self._key, self._question = key, question
        self._pages = 0

    def before_scan(self) -> Steps[Answer | None]:
        """Return the answer if a tally or this node's own summary shows that the key is large."""
        key, summaries = self._key, self._key.session.host.node.background.summaries
        buffer, letter = buffer_of(key.session), key.key_type.letter
        drafts = buffer.member_drafts(key.session.keyspace, key.key) if buffer else None
        tally = drafts.tallies.get((letter, key.watermark)) if drafts else None
        is_tallied = tally is not None and tally.stored_total is not None
        if not (is_tallied or summaries.has(_prefix(key.session, key.key, letter), key.watermark)):
            return None
        return (yield from self.ask())

    def after_page(self) -> Steps[Answer | None]:
        """Return the answer to a scan that needs a further page. It tries ever more rarely."""
        self._pages += 1
        return (yield from self.ask()) if self._pages.bit_count() == 1 else None

    def ask(self) -> Steps[Answer | None]:
        """Return the answer on which a quorum agrees, or None. Missing summaries get built.

        It includes the members that wait in the command's buffer.
        """
        session = self._key.session
        buffer = buffer_of(session)
        if buffer is None or not (drafts := buffer.member_drafts(session.keyspace, self._key.key)):
            return (yield from self._ask_replicas(self._question))
        if self._question.covers_values:
            return None
        # No other command of the wave runs meanwhile, so none can store the drafts.
        answer: Answer | None = yield Unbuffered(self._ask_tally(buffer, drafts))
        return answer

    def _ask_tally(self, buffer: WriteBuffer, drafts: MemberDrafts) -> Steps[Answer | None]:
        key, question = self._key, self._question
        if (name := (key.key_type.letter, key.watermark)) not in drafts.tallies:
            drafts.tallies[name] = Tally(PLACES[key.key_type], is_replaced=drafts.is_replaced)
        tally: Tally = drafts.tallies[name]
        try:
            yield from tally.count_stored(question, self._ask_replicas)
            yield from tally.catch_up(key, drafts, buffer)
            return (yield from tally.answer(question, self._ask_replicas))
        except NoAnswer:
            return None

    def _ask_replicas(self, question: Question) -> Steps[Answer | None]:
        session = self._key.session
        node, totals = session.host.node, session.host.totals
        topology = node.topology
        if (keyspace := topology.keyspace(session.keyspace)) is None:
            return None
        owners = replicas_of(topology, session.keyspace, self._key.key)
        needed = quorums(topology, owners, session.scope(), session.terms.r or keyspace.r)
        replicas = [*filter(node.coordinator.can_coordinate, needed[0].nodes)]
        replicas.sort(key=lambda each: (each != node.number, topology.is_remote(node.number, each)))
        answer = yield from self._agreed(question, replicas, needed)
        if answer is None or node.topology.epoch != topology.epoch:
            totals.summary_misses += 1
            return None
        totals.summary_hits += 1
        return answer

    def _agreed(
        self, question: Question, replicas: Sequence[int], needed: Sequence[Quorum]
    ) -> Steps[Answer | None]:
        key, (start, end, position, covers_values) = self._key, question
        procedure = summary_of_values if covers_values else summary_answer
        arguments = [key.key_type.letter, b"%d" % key.watermark, start, end]
        arguments.append(b"" if position is None else b"%d" % position)
        supporters: dict[Answer, set[int]] = {}
        for pause_s in _PAUSES_S:
            if not are_met(needed, replicas):
                break
            if pause_s:
                yield from sleep(pause_s)
            asked, replicas = replicas, []
            for node in asked:
                reply: Any = yield from call_replica(
                    key.session, node, key.key, procedure, arguments, _TIMEOUT_S
                )
                if reply is not None:
                    replicas.append(node)
                    supporters.setdefault(answer := Answer(*reply), set()).add(node)
                    if are_met(needed, supporters[answer]):
                        return answer
        return None

    def count(self, span: Span, counted: int = 0) -> Steps[int]:
        """Add the members of a span to `counted`, unless the summaries answer first."""
        limit, cursor = max(1, SCANNED_MEMBERS - counted), b""
        while True:
            found, cursor = yield from self._key.count_page(span, limit, cursor)
            counted, limit = counted + found, 0
            if not cursor:
                return counted
            if answer := (yield from self.after_page()):
                return answer.total


def count_members(key: TypedKey, span: Span, question: Question = SIZE) -> Steps[int]:
    """Return the number of members in a span of an opened key. `question` requests the same."""
    inquiry = Inquiry(key, question)
    if answer := (yield from inquiry.before_scan()):
        return answer.total
    return (yield from inquiry.count(span))


@home_procedure(reads=True)
def summary_answer(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Return this replica's `Answer` as a list, or None."""
    return _answer(session, key, arguments, covers_values=False)


@home_procedure(reads=True)
def summary_of_values(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Do the same for a question that covers values."""
    return _answer(session, key, arguments, covers_values=True)


def _answer(
    session: Session, key: bytes, arguments: list[bytes], *, covers_values: bool
) -> Steps[Reply]:
    letter, watermark, start, end, position = arguments
    question = Question(start, end, int(position) if position else None, covers_values)
    answer = session.host.node.background.summaries.answer(
        _prefix(session, key, letter), int(watermark), PLACES[letter[0]], question
    )
    yield []
    return None if answer is None else [answer.fingerprint, answer.total, answer.place]


def _prefix(session: Session, key: bytes, letter: bytes) -> bytes:
    keyspace = session.host.node.topology.keyspace(session.keyspace)
    generation = 0 if keyspace is None else keyspace.generation
    return encode_key(session.keyspace, key, MEMBER_MARK + letter, generation=generation)
