"""Lets the calls for plain values treat a typed key whose last member was removed as absent.

Such a key keeps its type until a node looks for its members, and *retires* it. A get, an increment
or a conditional write does not look, but every Redis command for strings does. The connection
therefore follows a wrong-type error with such a command, and then repeats the operation.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from kvclient._calls.commands import request_of
from kvclient._calls.pipeline import Pipeline
from kvclient._routing.kinds import PEEK
from kvclient._routing.operation import Operation
from kvclient.errors import KVError, Overloaded, Timeout, Unavailable, WrongType, with_reason
from kvproto.formats.reasons import Reason

_KEYS_PER_CALL = 32
"""Each key takes a scan and a write, and one timeout must suffice for all of a call's keys."""


def refused_for_type(operations: Iterable[Operation]) -> list[list[Operation]]:
    """Group the operations that have met a typed key. The caller of a peek looks for itself."""
    refused = [
        each
        for each in operations
        if type(each.error) is WrongType
        and each.error.reason is Reason.WRONG_TYPE
        and each.kind is not PEEK
    ]
    return [refused[at : at + _KEYS_PER_CALL] for at in range(0, len(refused), _KEYS_PER_CALL)]


def retiring(operations: Sequence[Operation]) -> Pipeline:
    """Return the commands that retire a batch's empty keys. Each replies 0 if its key is gone."""
    first = operations[0]
    commands = [("STRLEN", each.key) for each in operations if isinstance(each.key, bytes)]
    r = None if first.is_put else first.quorum or None
    return Pipeline(request_of(first.keyspace, commands, r=r), repeat_writes=True)


def to_repeat(operations: Sequence[Operation], replies: Sequence[Any]) -> list[Operation]:
    """Return the operations whose keys have no type any more, ready to be submitted again.

    An operation whose key could not be examined gets an error that a retry may overcome.
    """
    repeats = []
    for operation, reply in zip(operations, replies, strict=True):
        if not isinstance(reply, KVError):
            operation.reset()
            repeats.append(operation)
        elif isinstance(reply, Unavailable | Timeout | Overloaded):
            text = f"the key has a type, and it is unknown whether it still has members: {reply}"
            operation.error = with_reason(Unavailable(text, replies=reply.replies), reply.reason)
    return repeats
