"""One client's pipeline at a node: what it is owed, and when it is told so.

A client may have a second stream, its *bulk* stream, for large values: answers that are large leave
there, whatever they were asked on, so that they never delay small ones.

Laws: what one client is owed is bounded by whoever takes its frames; a value that finds no room
among the answers that wait to be read, here or at all clients, is refused in a few words; a client
that reads nothing, and asks on, loses its stream; one that waits hears something in every second
beat.
Tests: tests/unit/runtime/clients/test_pipeline.py, tests/unit/runtime/clients/test_service.py.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from kvnode.core.constants import OVERLOADED_RETRY_MS
from kvnode.core.messages import (
    ClientDigest,
    ClientOps,
    Detail,
    DigestResult,
    ErrorCode,
    Failure,
    GetResult,
    Outcome,
    Result,
    SessionId,
)
from kvnode.core.settings import Limits
from kvnode.runtime.clients.latencies import Latencies, PendingOperations
from kvnode.runtime.memory_budget import MemoryBudget
from kvnode.runtime.outbox import Outgoing, ResponseTime

_FASTEST_MS = 1_000
"""What was fastest is looked for in so long, and in so long before that something came. What waited
together is read together, and much sooner; and while the clock of a machine that was paused from
outside is taken for a delay, its client can do nothing."""
_NO_ROOM = "too many responses are waiting to be read by clients"

Encode = Callable[["ClientStream", Sequence[Result]], bytes]


class ClientStream:
    """One client's pipeline.

    Args:
        session: its number at this node.
        encode: results to the bytes of one frame.
        waiting: how many of its operations wait for their turn.
        asked: what requests of all clients may take; those of this one that were let in count
            there, too.
        answers: the same of answers.
        latencies: where it counts how long answers take.
    """

    def __init__(
        self,
        session: SessionId,
        encode: Encode,
        limits: Limits,
        *,
        waiting: Callable[[SessionId], int],
        asked: MemoryBudget,
        answers: MemoryBudget,
        latencies: Latencies,
    ) -> None:
        self.session = session
        self.unanswered = PendingOperations(latencies, session)
        self.owed = 0
        self.owed_bytes = 0
        """Of frames not answered yet; an operation's part in them is taken to be the average."""
        self.owes_topology = False
        self.epoch = 0
        """The latest of which the client knew before this node, which then asked others for it."""
        self.is_too_slow = False
        self.hearing: asyncio.Task[None] | None = None
        self._encode_frame = encode
        self._waiting = waiting
        self._asked = asked
        self.held_bytes = 0
        """Of frames that were let in: what all clients share. Never more than `owed_bytes`."""
        self._frames = 0
        self._fastest_ms = self._fastest_before_ms = math.inf
        self._fastest_since_ms = -_FASTEST_MS - 1
        self._frames_at_beat = 0
        self.pair = b""
        """Which pair of streams this is one of; empty: none."""
        self.bulk: ClientStream | None = None
        """Where large answers leave, if the client has such a stream."""
        self.wants_bulk = False
        """Whether it was missed."""
        self._bulk_bytes = limits.bulk_bytes
        self._answers = ResponseTime()
        self.outgoing: Outgoing[Result] = Outgoing(
            self._encode, payload, self._in_flight, lambda: self._answers.ms, limits, answers
        )

    def owe(self, count: int, size: int = 0) -> None:
        """Take note of operations that are to be answered here, and of the bytes of their frame."""
        self.owed += count
        self.owed_bytes += size
        self._answers.begin(count)

    def hold(self, size: int) -> None:
        """A frame was let in. One that was refused is gone, while its refusals may wait."""
        self.held_bytes += size
        self._asked.take(size)

    def forget(self) -> None:
        """Nobody is there to be answered any more."""
        self.owed_bytes = 0
        self._let_go()
        self.unanswered.forget()

    def take_digests(
        self,
        asks: Sequence[ClientDigest],
        answers: Sequence[DigestResult],
        *,
        submit: Callable[[ClientOps], None],
    ) -> None:
        """Have digests told. They wait for no turn, as other nodes' questions wait for none."""
        self.owe(len(asks) + len(answers))
        if answers:
            self.push([*answers])
        if asks:
            submit(ClientOps(self.session, (), (), asks))

    @property
    def is_owing(self) -> bool:
        """Whether the client waits: for an answer, or for all of one to come, here or on bulk."""
        is_done = self.owed <= 0 and self.outgoing.is_idle
        return not is_done or (self.bulk is not None and self.bulk.is_owing)

    def push(self, results: list[Result]) -> None:
        """Answer operations; a client that reads nothing, and asks on, loses its stream."""
        said = self._push_large(results) if any(map(self._is_large, results)) else results
        if left := self.outgoing.offer(said):
            self.outgoing.push([self.shortened(result) for result in left])
            if self.outgoing.is_overfull and not self.is_too_slow:
                self.is_too_slow = True
                self.end()
        self.unanswered.end(results)  # now that they may have left

    def shortened(self, result: Result) -> Result:
        """Return what to say in the place of an answer that found no room here."""
        # By then most of what is in the way now has been read.
        return shortened(result, retry_ms=max(OVERLOADED_RETRY_MS, int(self._answers.ms)))

    def delay_ms(self, sent_ms: int, now_ms: int) -> int:
        """Return how much longer a frame was under way than the fastest lately.

        Both clocks are monotonic, each with an origin of its own. 0 if the sender told nothing.
        """
        if not sent_ms:
            return 0
        apart_ms = now_ms - sent_ms
        if now_ms - self._fastest_since_ms > _FASTEST_MS:
            # A machine that was paused has its clock behind for good: that is no delay for long.
            self._fastest_before_ms, self._fastest_since_ms = self._fastest_ms, now_ms
            self._fastest_ms = apart_ms
        self._fastest_ms = min(self._fastest_ms, apart_ms)
        return int(apart_ms - min(self._fastest_ms, self._fastest_before_ms))

    def beat(self) -> bool:
        """Say something if the client waits and nothing was said since the last beat.

        Returns whether it waits.
        """
        if not self.is_owing:
            return False
        if self._frames == self._frames_at_beat:
            self.outgoing.force_frame()
        self._frames_at_beat = self._frames
        return True

    def end(self) -> None:
        """End the stream, whatever is under way on it."""
        self.outgoing.close()
        if self.hearing is not None:
            self.hearing.cancel()

    def _is_large(self, result: Result) -> bool:
        if type(result) is not GetResult:
            return False
        if result.detail is not None:
            return payload(result) > self._bulk_bytes
        value = result.value
        return value is not None and len(value) > self._bulk_bytes

    def _push_large(self, results: list[Result]) -> list[Result]:
        """Have large answers leave on the bulk stream; return what is to be said here."""
        bulk = self.bulk
        if bulk is None or bulk.outgoing.is_closed:
            self.wants_bulk = True
            return results
        large = [result for result in results if self._is_large(result)]
        left = bulk.outgoing.offer(large)
        self._answered(len(large) - len(left))
        bulk.owe(len(large) - len(left))
        # Here a refusal does not wait behind all that there was no room beside.
        refusals = [bulk.shortened(result) for result in left]
        return refusals + [result for result in results if not self._is_large(result)]

    def _in_flight(self) -> int:
        """What company an answer may expect soon: not that of operations that wait their turn."""
        return max(min(self.owed, 1), self.owed - self._waiting(self.session))

    def _answered(self, count: int) -> None:
        self.owed_bytes -= self.owed_bytes * count // max(1, count, self.owed)
        self._let_go()
        self.owed -= count
        self._answers.end(count)

    def _let_go(self) -> None:
        if (size := self.held_bytes - self.owed_bytes) > 0:
            self.held_bytes -= size
            self._asked.give_back(size)

    def _encode(self, results: Sequence[Result]) -> bytes:
        self._frames += 1
        self._answered(len(results))
        return self._encode_frame(self, results)


def shortened(result: Result, *, retry_ms: int = OVERLOADED_RETRY_MS) -> Result:
    """Return what to say in the place of an answer that finds no room."""
    if not isinstance(result, GetResult):
        return result
    refusal = Failure(result.id, ErrorCode.OVERLOADED, Outcome.NONE, _NO_ROOM, retry_ms, ())
    return refusal if payload(refusal) < payload(result) else result


def payload(result: Result) -> int:
    """Return about how many bytes an answer takes."""
    if isinstance(result, GetResult):
        size = 64 + len(result.value or b"") + len(result.context)
        return size if result.detail is None else size + _detail_bytes(result.detail)
    if isinstance(result, DigestResult):
        return 16
    return 128 + len(result.message if isinstance(result, Failure) else result.context)


def _detail_bytes(detail: Detail) -> int:
    """Return about what a read's story takes. Not exact: values may be left out of it."""
    siblings = sum(128 + len(sibling.value) for sibling in detail.siblings)
    return 256 + siblings + 256 * len(detail.replicas)
