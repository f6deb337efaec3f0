"""The form of a row: one call, the state that it finds, and the state that it must leave."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

UNCHANGED: Any = object()
LONG_TTL_S = 3_600


class OneOf:
    """A value that equals each of several values."""

    __hash__ = None

    def __init__(self, *values: object) -> None:
        self._values = values

    def __eq__(self, other: object) -> bool:
        return other in self._values

    def __repr__(self) -> str:
        return " or ".join(map(repr, self._values))


@dataclass(frozen=True, kw_only=True)
class Subject:
    """A kind of data on which rows act. Each function also receives the row's key.

    Attributes:
        open: Returns the handle that the other functions and the row's call get, given a client.
        read: Returns the state of the data.
        change: Takes the data from one given state to another, and touches only what differs.
        empty: The state of data that nobody has written.
        routed_by: Returns the stored key that decides which node gets the call.
        is_roaming: Whether the calls choose their node at random instead.
        is_large: Whether the data travels on the stream for large values.
    """

    open: Callable[..., Any]
    read: Callable[..., Any]
    change: Callable[..., object]
    empty: Any
    routed_by: Callable[[str], bytes] = str.encode
    is_roaming: bool = False
    is_large: bool = False


@dataclass(frozen=True)
class Row:
    """One call of the table.

    Attributes:
        name: The class and the method, such as `RemoteHash.put`, and then any words for a case.
        subject: The kind of data.
        before: The state in which the call finds the data.
        call: Makes the call, given the subject's handle and the key.
        returns: The call's result.
        after: The state that the call leaves.
        undo: Makes the opposite change. By default, the subject changes back to `before`.
        final: The state that `undo` leaves, if that is not `before`.
        request: Bytes that identify the request at which the fault is aimed, if the call sends
            others first. By default it is aimed at the first request with the key.
        may_be_uncertain: Whether the manual lists the call among those that one fault can make
            uncertain.
        undo_may_be_uncertain: The same for the opposite change.
        connect: Opens a stock client, given a node's address. The call then gets that client in
            place of the handle. All other steps still use the Python client.
        is_first_call: Whether the stock client opens its connection only with the call.
    """

    name: str
    subject: Subject
    before: Any
    call: Callable[..., Any]
    returns: Any
    after: Any = UNCHANGED
    undo: Callable[..., object] | None = None
    final: Any = UNCHANGED
    request: bytes = b""
    may_be_uncertain: bool = False
    undo_may_be_uncertain: bool = False
    connect: Callable[..., AbstractContextManager[Any]] | None = None
    is_first_call: bool = False

    @property
    def method(self) -> str:
        """The class and the method."""
        return self.name.split()[0]

    @property
    def is_read(self) -> bool:
        """Whether the row only reads, so that it has no opposite change."""
        return self.after is UNCHANGED and self.undo is None

    @property
    def state_after_call(self) -> Any:
        """The state once the call has succeeded."""
        return self.before if self.after is UNCHANGED else self.after

    @property
    def state_after_undo(self) -> Any:
        """The state once the opposite change has succeeded too."""
        return self.before if self.final is UNCHANGED else self.final
