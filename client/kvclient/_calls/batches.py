"""Many gets or puts as one call: any number of them, in order, in bounded memory.

The caller's side takes them from whatever gives them, a part at a time, and hands each part over to
the event loop; there they are begun in turn, as others finish. Parts that are finished leave on the
other side, and with them their values.

    caller      part, part, ...  --add-->  waiting  --begin, as there is room-->  under way
                     ^                                                              |
                     '--- finished parts, in order <--------------------------------'

Each has its own time from when it is begun, unless the caller gave one for all of them. Where
nothing gets through for as long as that, what has not begun is not begun any more.

Laws: operations begin in the order in which they were given; a batch never has more under way than
its bounds allow, answers included as far as they can be foreseen, nor what its client would refuse;
every operation ends, and results are in order.
Tests: tests/unit/client/calls/test_batches.py, test_api.py and test_aio.py.
Source: docs/client.md.
Left out: waiting, which differs between Client and AsyncClient.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from kvclient._base.waiters import Waiter
from kvclient._calls.validation import Key
from kvclient._routing.operation import Operation
from kvclient._routing.retry import error_unsent
from kvclient._sessions.session import Session
from kvclient._transport import codec
from kvclient.bounds import Bounds
from kvclient.errors import KVError, PartialFailure

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from kvclient._transport.cluster_connection import ClusterConnection

T = TypeVar("T")

RANGE_DELETE_KEYS = 1_000
"""The number of keys that `delete_range` deletes in one batch."""
_FRESH = 8
"""How many answers' sizes the average forgets after."""
_LEAST = 32
"""Operations that a batch may have under way, however many others have."""
_LOOK_S = 0.01
"""Between two looks for room, while a client has none for the next operation."""
STUCK = "nothing of its batch got through in time, and it was not sent"


class BatchPart:
    """Some operations of a batch, one after another."""

    __slots__ = ("_on_finished", "keys", "left", "operations")

    def __init__(self, keys: Sequence[Key], operations: Sequence[Operation]) -> None:
        self.keys = keys
        self.operations = operations
        self.left = len(operations)
        """Not finished. Changes once an operation is as it will be: another thread may look."""
        self._on_finished: Callable[[Sequence[Operation]], None]

    def begin(
        self, session: Session | None, on_finished: Callable[[Sequence[Operation]], None]
    ) -> None:
        """Wait for the operations on behalf of their batch."""
        self._on_finished = on_finished
        for operation in self.operations:
            operation.session, operation.waiter = session, self

    def is_finished(self) -> bool:
        """Whether all operations are."""
        return self.left <= 0

    def done(self) -> bool:
        """Part of being a Waiter: a batch hears of each of its operations."""
        return False

    def set_result(self, operation: Any, /) -> None:
        """One operation is finished."""
        self.set_results((operation,))

    def set_results(self, operations: Sequence[Any], /) -> None:
        """Several are."""
        for operation in operations:
            operation.waiter = None  # nobody else holds a large value once the caller lets it go
        self.left -= len(operations)
        self._on_finished(operations)


def parts_of(pairs: Iterable[tuple[Key, Operation]], bounds: Bounds) -> Iterator[BatchPart]:
    """Yield keys and their operations in parts, each taken when it is asked for."""
    keys: list[Key] = []
    operations: list[Operation] = []
    size = 0
    for key, operation in pairs:
        keys.append(key)
        operations.append(operation)
        size += operation.size
        if len(keys) >= bounds.batch_in_flight or size >= bounds.batch_part_bytes:
            yield BatchPart(keys, operations)
            keys, operations, size = [], [], 0
    if keys:
        yield BatchPart(keys, operations)


class BatchOptions:
    """What the batches of one client know of each other: each takes its share of what may be under
    way, or many at once would ask for more than the nodes can do in time, and be refused."""

    __slots__ = ("in_flight", "running", "usual")

    def __init__(self) -> None:
        self.usual: float | None = None
        """How large the values are that they get, in bytes: a moving average; None before the
        first."""
        self.running = 0
        """Batches that are not finished."""
        self.in_flight = 0
        """Operations of all of them."""

    def note(self, size: float, count: int = 1) -> None:
        """Take in one, or several of this size on average; an absent value takes nothing."""
        usual = size if self.usual is None else self.usual
        self.usual = usual + (size - usual) * min(1.0, count / _FRESH)


class Batch:
    """The operations of one call. Not safe to use from threads: lives in the event loop.

    Args:
        cluster: carries them out.
        loop: in which it does.
        session: of all operations.
        timeout_s: of each operation from when it is begun, unless there is an end for all.
        ends_at: when all must have ended; None: each has its own time.
    """

    def __init__(
        self,
        cluster: ClusterConnection,
        loop: AbstractEventLoop,
        *,
        session: Session | None,
        shared: BatchOptions,
        bounds: Bounds,
        timeout_s: float,
        ends_at: float | None,
    ) -> None:
        self._cluster = cluster
        self._loop = loop
        self._session = session
        self._shared = shared
        self._bounds = bounds
        self._timeout_s = timeout_s
        self._ends_at = ends_at
        self._through_at = 0.0
        """When something last got through."""
        self._is_stuck = False
        """Whether something had its whole time since, in vain."""
        self._queue: deque[Operation] = deque()
        self._under_way: dict[Operation, None] = {}
        self._bytes = 0
        self._is_feeding = self._is_looking = False
        self._is_over = True  # until something is added
        self._waiter: Waiter | None = None
        self._awaited: Callable[[], bool] = lambda: True

    # ---- from the caller ----

    def add(self, part: BatchPart) -> None:
        """Take the next operations."""
        if self._is_over:
            self._is_over = False
            self._shared.running += 1
        part.begin(self._session, self._on_finished)
        self._queue.extend(part.operations)
        self._feed()

    def has_room(self) -> bool:
        """Whether another part may be added: little waits to begin."""
        return len(self._queue) <= self._bounds.batch_in_flight

    def wake_when(self, awaited: Callable[[], bool], waiter: Waiter) -> None:
        """Wake the caller once something is so."""
        self._awaited, self._waiter = awaited, waiter
        self._tell()

    def give_up(self) -> None:
        """Begin nothing more, and abandon what is under way. Idempotent."""
        self._queue.clear()
        self._shared.in_flight -= len(self._under_way)
        for operation in self._under_way:
            self._cluster.engine.abandon(operation)
            operation.waiter = None
        self._under_way.clear()
        self._end()

    # ---- inside ----

    def _on_finished(self, operations: Sequence[Operation]) -> None:
        under_way = self._under_way
        begun = [operation for operation in operations if operation in under_way]
        if begun:
            for operation in begun:
                del under_way[operation]
            self._shared.in_flight -= len(begun)
            self._bytes -= sum([operation.size for operation in begun])
            self._judge(begun)
            if self._queue and not self._is_feeding:
                half = self._share(self._bounds.batch_in_flight) // 2
                if len(under_way) <= half:
                    self._feed()
        self._tell()

    def _judge(self, ended: Sequence[Operation]) -> None:
        """Learn from how operations ended."""
        now = self._loop.time()
        if failed := [operation for operation in ended if operation.error is not None]:
            self._is_stuck |= any(
                self._through_at <= operation.began and operation.deadline <= now
                for operation in failed
            )
        if well := len(ended) - len(failed):
            self._through_at, self._is_stuck = now, False
            if not ended[0].is_put:
                size = sum([codec.answer_bytes(each) for each in ended if each.error is None])
                self._shared.note(size / well, well)

    def _feed(self) -> None:
        self._is_feeding = True
        if self._is_stuck and self._ends_at is None:
            self._drop()
        while chunk := self._chunk():
            self._cluster.submit_all(chunk)
        self._is_feeding = False
        if self._queue and not self._under_way and not self._is_looking:
            self._is_looking = True
            self._loop.call_later(_LOOK_S, self._look)

    def _look(self) -> None:
        self._is_looking = False
        if self._queue:
            self._feed()
            self._tell()

    def _tell(self) -> None:
        """Wake the caller if it is time."""
        if not (self._queue or self._under_way):
            self._end()
        if self._waiter is not None and self._awaited():
            waiter, self._waiter = self._waiter, None
            if not waiter.done():
                waiter.set_result(self)

    def _end(self) -> None:
        """Leave its share to others, until more is added."""
        if not self._is_over:
            self._is_over = True
            self._shared.running -= 1

    def _share(self, most: int) -> int:
        """Return how much of what all batches may have under way is this one's: never nothing."""
        return max(1, most // max(1, self._shared.running))

    def _chunk(self) -> Sequence[Operation]:
        """Return what may begin now, already counted as under way."""
        bounds, shared, now = self._bounds, self._shared, self._loop.time()
        most, answer_bytes = self._foreseen()
        queue, under_way = self._queue, self._under_way
        if not queue or len(under_way) >= most:
            return ()
        most_bytes = self._share(bounds.batch_bytes_in_flight)
        ends_at = now + self._timeout_s if self._ends_at is None else self._ends_at
        patience_s = self._timeout_s if self._ends_at is None else 0.0
        has_room = self._cluster.engine.has_room if ends_at > now else lambda *_: True
        chunk = [*islice(queue, most - len(under_way))]
        size = sum([operation.size for operation in chunk])
        in_all = self._bytes + size + (len(under_way) + len(chunk)) * answer_bytes
        is_free = shared.in_flight + len(chunk) <= bounds.batch_in_flight
        if not (in_all <= most_bytes and is_free and has_room(len(chunk), size)):
            chunk, size = self._some(chunk, most_bytes, answer_bytes, has_room)
        for operation in chunk:
            operation.deadline, operation.patience_s = ends_at, patience_s
            queue.popleft()
        under_way.update(dict.fromkeys(chunk))
        shared.in_flight += len(chunk)
        self._bytes += size
        return chunk

    def _some(
        self,
        operations: Sequence[Operation],
        most_bytes: int,
        answer_bytes: float,
        has_room: Callable[[int, int], bool],
    ) -> tuple[list[Operation], int]:
        """Return as many of these as there is room for, and their size."""
        shared, most = self._shared, self._bounds.batch_in_flight
        chunk: list[Operation] = []
        size = 0
        for operation in operations:
            count = len(self._under_way) + len(chunk)
            in_all = self._bytes + size + operation.size + (count + 1) * answer_bytes
            # Others may wait for long; what they leave is little, and enough to go on.
            is_crowded = shared.in_flight + len(chunk) >= most and count >= _LEAST
            is_too_much = count and (in_all > most_bytes or is_crowded)
            if is_too_much or not has_room(len(chunk) + 1, size + operation.size):
                break
            size += operation.size
            chunk.append(operation)
        return chunk, size

    def _foreseen(self) -> tuple[int, float]:
        """Return how many may be under way, and how large answers are likely to be."""
        most = self._share(self._bounds.batch_in_flight)
        if not self._queue or self._queue[0].is_put:
            return most, 0.0
        usual = self._shared.usual
        return (min(most, self._bounds.batch_unseen), 0.0) if usual is None else (most, usual)

    def _drop(self) -> None:
        """Nothing gets through: end what has not begun."""
        while self._queue:
            operation = self._queue.popleft()
            operation.is_done, operation.error = True, error_unsent(operation, STUCK)
            assert operation.waiter is not None
            operation.waiter.set_result(operation)


Step = BatchPart | Callable[[], bool]
"""A part that is finished, or what to wait for (`Batch.wake_when`)."""


def steps(
    parts: Iterable[BatchPart], batch: Batch, *, add: Callable[[BatchPart], None], bounds: Bounds
) -> Iterator[Step]:
    """Carry parts out, from the caller's side.

    Args:
        parts: taken one by one, a little ahead of what is under way.
        batch: that is to have them.
        add: has the batch take one, in its loop, soon and in order.
        bounds: of the client.
    """
    under_way: deque[BatchPart] = deque()
    for part in parts:
        if under_way:
            yield batch.has_room
        if len(under_way) >= bounds.batch_parts:
            yield under_way[0].is_finished
        while under_way and under_way[0].is_finished():
            yield under_way.popleft()
        under_way.append(part)
        add(part)
    while under_way:
        yield under_way[0].is_finished
        yield under_way.popleft()


class BatchResults(Generic[T]):
    """What a batch comes to, part by part. Only keys and answers are kept."""

    def __init__(self, answer: Callable[[Operation], T]) -> None:
        self._answer = answer
        self._keys: list[Key] = []
        self._answers: list[T] = []
        self._errors: dict[int, KVError] = {}
        """By place."""

    def take(self, part: BatchPart) -> None:
        """Take in a finished part."""
        self._keys += part.keys
        with suppress(KVError):  # nearly always there is none
            self._answers += [*map(self._answer, part.operations)]
            return
        for operation in part.operations:
            self._take(operation)

    def _take(self, operation: Operation) -> None:
        try:
            self._answers.append(self._answer(operation))
        except KVError as error:
            self._errors[len(self._answers)] = error.with_traceback(None)  # leads to all of them
            self._answers.append(None)  # type: ignore[arg-type]  # never given back

    def all(self) -> list[T]:
        """Return the answers in order. Raises: PartialFailure with all, if one is an error."""
        if not self._errors:
            return self._answers
        results: dict[Key, object] = {}
        for place, key in enumerate(self._keys):
            # A key that was given twice keeps its error, if either is one.
            if not isinstance(results.get(key), KVError):
                results[key] = self._errors.get(place, self._answers[place])
        raise PartialFailure(results)
