"""The one hook through which every call of every client passes, and which the test kit uses.

Without a hook, a call costs one comparison. With one, the client describes each request as a
`ClientCall`, and the hook decides whether, when and in which form it is sent. A method that sends
several requests, such as `update`, passes once for each. Taking, renewing or releasing a lock
passes as a whole, and its requests pass again while that call runs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, TypeAlias

from kvclient._base.key_names import Name
from kvclient._routing.operation import Operation
from kvclient._sessions.session import Session


class CallKind(StrEnum):
    """What a call does, which decides the ways in which it can fail."""

    READ = "read"
    WRITE = "write"
    SCAN = "scan"
    CHANGE = "change"
    """A change of keyspaces, users or nodes."""
    QUERY = "request"
    """Any other request that changes nothing, such as one for the status or the change feed."""
    LOCK = "lock"
    RENEW = "renew"
    RELEASE = "release"


@dataclass(frozen=True, kw_only=True)
class ClientCall:
    """One request of a client. `may_block` says that it can wait for another client's write."""

    name: str
    keys: Sequence[Name]
    kind: CallKind
    connection: Any
    timeout: float | None
    may_block: bool = False


@dataclass(frozen=True, kw_only=True)
class OperationsCall(ClientCall):
    """A get or a write of one key, or a batch of them. The operations receive their results."""

    operations: Sequence[Operation]
    session: Session | None


@dataclass(frozen=True, kw_only=True)
class WorkCall(ClientCall):
    """A coroutine function for the connection's event loop."""

    work: Callable[..., Any]


@dataclass(frozen=True, kw_only=True)
class LeaseCall(ClientCall):
    """Takes, renews or releases a lock."""

    lease: Any


Send: TypeAlias = Callable[[Any], Any]
AsyncSend: TypeAlias = Callable[[Any], Awaitable[Any]]
Hook: TypeAlias = Callable[[ClientCall, Send], Any]
"""Receives a call and the function that sends it, and returns the call's result."""
AsyncHook: TypeAlias = Callable[[ClientCall, AsyncSend], Awaitable[Any]]

installed: Hook | None = None
async_installed: AsyncHook | None = None
applies: Callable[[], bool] = bool
"""Returns whether the current caller passes the installed hook, and is set together with it.

A hook receives a batch whole, which changes how it is sent. All other callers therefore bypass it.
"""


def of_operations(
    connection: Any, operations: Sequence[Operation], timeout: float | None, session: Session | None
) -> OperationsCall:
    """Describe one or more operations of the same kind."""
    kind = operations[0].kind
    return OperationsCall(
        name=kind.name,
        keys=[each.key for each in operations],
        kind=CallKind.WRITE if kind.is_write else CallKind.READ,
        connection=connection,
        timeout=timeout,
        operations=operations,
        session=session,
    )
