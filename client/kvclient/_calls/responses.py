"""From a finished operation to what the caller gets.

Laws: an error that is raised belongs to its caller alone.
Tests: tests/unit/client/api/test_client.py and test_aio.py.
Source: docs/client.md.
Left out: waiting, which differs between Client and AsyncClient; several at once (`batches`).
"""

from __future__ import annotations

from copy import copy

from kvclient._routing.operation import Operation
from kvclient._routing.router import Topology
from kvclient._transport import codec
from kvclient.bounds import Bounds
from kvclient.errors import MultipleValues
from kvclient.results import Record, WriteResult


def require_answer(operation: Operation) -> None:
    """Raises: a copy of an operation's error. What is raised leads to the frames that it passes,
    and from there to the client, while the event loop's thread may still hold the error itself."""
    if operation.error is not None:
        raise copy(operation.error)


def value_of(operation: Operation) -> bytes | None:
    """Return what a get found. Raises: its error; MultipleValues if there are several."""
    require_answer(operation)
    if operation.detail is not None and (values := codec.live_values(operation)):
        raise MultipleValues(values, operation.seen)
    return operation.value


def record_of(operation: Operation) -> Record | None:
    """Return a get's record, None if the key is absent. Raises: its error."""
    require_answer(operation)
    return codec.record_of(operation)


def is_found(operation: Operation) -> bool:
    """Return whether a get found anything. Raises: its error."""
    require_answer(operation)
    return operation.value is not None


class AckNames(dict[bytes, tuple[str, ...]]):
    """From acknowledgements to node ids, for one topology; remembers those it has seen. Bounded."""

    def __init__(self, topology: Topology, bounds: Bounds) -> None:
        super().__init__()
        self.topology = topology
        self._most = bounds.acks_remembered
        self._names = {member.number: member.id for member in topology.members}

    def __missing__(self, acked: bytes) -> tuple[str, ...]:
        numbers = codec.acked_numbers(acked)
        ids = tuple(self._names.get(number, f"#{number}") for number in numbers)
        if len(self) < self._most:
            self[acked] = ids
        return ids


def write_of(operation: Operation, names: AckNames) -> WriteResult:
    """Return what a put or delete was answered. Raises: the operation's error."""
    require_answer(operation)
    return WriteResult(operation.seen, names[operation.detail], operation.timestamp)
