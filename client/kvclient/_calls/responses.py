"""Converts a finished operation to the result or the error that the caller receives."""

from __future__ import annotations

from copy import copy
from dataclasses import astuple

from kvclient._base.advice import refusal
from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvclient._routing.router import Topology
from kvclient._transport import codec
from kvclient.bounds import Bounds
from kvclient.errors import MultipleValues
from kvclient.results import Record, WriteResult

_NO_COUNT = (
    "the result of a delete does not say whether the key existed: use "
    "delete_if(key, present=True), which raises ConditionFailed for all callers but one"
)


def require_answer(operation: Operation) -> None:
    """Raise a copy of the operation's error, if it has one.

    A raised error references the caller's frames, and through them the client. The event loop's
    thread may still hold the original, which would then keep the client alive.
    """
    if operation.error is not None:
        raise copy(operation.error)


def value_of(operation: Operation) -> bytes | None:
    """Return a get's value. Raise its error, or MultipleValues if the key has siblings."""
    if operation.error is not None:
        require_answer(operation)
    if operation.detail is not None and (values := codec.live_values(operation)):
        raise MultipleValues(values, operation.seen)
    return operation.value


def record_of(operation: Operation) -> Record | None:
    """Return a get's record or None if the key is absent, or raise the get's error."""
    require_answer(operation)
    return codec.record_of(operation)


def is_found(operation: Operation) -> bool:
    """Return whether a get found a value, or raise its error."""
    require_answer(operation)
    return operation.value is not None


class AckNames(dict[bytes, tuple[str, ...]]):
    """A bounded cache that decodes a write response's list of acknowledging nodes into node ids. It
    is valid for one topology.
    """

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


class _DeleteResult(WriteResult):
    """A WriteResult that cannot be taken for the number of deleted keys, as in redis-py."""

    __slots__ = ()
    __hash__ = WriteResult.__hash__
    __bool__ = __int__ = __add__ = __radd__ = refusal(_NO_COUNT)
    __lt__ = __le__ = __gt__ = __ge__ = refusal(_NO_COUNT)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, int | float):
            raise TypeError(_NO_COUNT)
        return astuple(self) == astuple(other) if isinstance(other, WriteResult) else NotImplemented

    def __repr__(self) -> str:
        return repr(WriteResult(*astuple(self)))


class DeleteResults(list[WriteResult]):
    """The results of `delete_many`, which cannot be taken for the number of deleted keys either."""

    __bool__ = refusal(_NO_COUNT)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, int | float):
            raise TypeError(_NO_COUNT)
        return super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = None


def write_of(operation: Operation, names: AckNames) -> WriteResult:
    """Return the result of a put or delete, or raise its error."""
    if operation.error is not None:
        require_answer(operation)
    kind = _DeleteResult if operation.kind is kinds.DELETE else WriteResult
    return kind(operation.seen, names[operation.detail], operation.timestamp, operation.is_weak)
