"""The steps for which background work can wait.

A background job is a generator, called a *task* while it runs. It reads from top to bottom, and
yields a step whenever it must wait. The runner (kvnode.core.tasks.runner) resumes it with the
step's result. Other turns run in between, so what a task has read before a step may be stale after
it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias, TypeVar

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import Instant, NodeNumber, Outbox

NEVER = Instant(1 << 62)

Responses: TypeAlias = dict[NodeNumber, Any]


class Tick(NamedTuple):
    """The time, the outbox and the node's condition in the current turn."""

    now: Instant
    wall_ms: int
    out: Outbox
    is_busy: bool = False
    """Whether clients have reserved this time, so that background jobs throttle themselves."""
    is_time_sure: bool = True
    """Whether a majority of the members confirm this node's wall clock. Irreversible work that
    depends on the time of day, such as purging tombstones, runs only while this is True. A majority
    of the node's own region suffices, unless another region contradicts it.
    """
    has_disk_space: bool = True
    is_time_steady: bool = False
    """Whether wrong clocks keep `is_time_sure` False, although this node's clock has not jumped.
    The node then keeps serving, so it must keep trimming its journal.
    """


class Ask(NamedTuple):
    """Sends each node its request, and results in the responses by node.

    The runner sets the requests' ids. The step ends when all nodes have responded or gone down, or
    at the timeout. The response of a node that has gone down is discarded, because the node may
    return with an empty store.
    """

    requests: Mapping[NodeNumber, Any]
    timeout_us: int
    is_enough: Callable[[Responses], object] | None = None
    """Ends the step early if it returns a true value for the responses so far."""
    durable: bool = False
    """Whether the requests leave only once all writes so far are durable."""


class Fetch(NamedTuple):
    """Resumes the task in a turn that has read the local records of these keys.

    The result is how many of the keys were read, from the first and at least one. It is less than
    all if further records are large or not in memory.
    """

    keys: Sequence[StorageKey]
    with_traces: bool = False
    """Whether to read the keys' traces too (kvnode.core.replica.tombstones)."""
    incoming: Sequence[bytes] = ()
    """The records that will be merged into the keys, so that large ones are written in advance."""


class Sleep(NamedTuple):
    """Waits until an instant, or until `TaskGroup.wake`. It always ends in a later turn."""

    until: int = 0


class Until(NamedTuple):
    """Waits for a condition, or until a deadline, and results in whether the condition holds.

    The condition is checked whenever any task has run, and after `Runner.wake`. It must be cheap.
    """

    condition: Callable[[], object]
    deadline: int = NEVER


class Wait(NamedTuple):
    """Calls `begin` with a function, and results in the argument of that function's first call."""

    begin: Callable[[Callable[[Any], None]], object]


class Together(NamedTuple):
    """Runs generators concurrently, and results in the list of their return values."""

    each: Sequence[Steps[Any]]


Step: TypeAlias = Ask | Fetch | Sleep | Until | Wait | Together
_Name = TypeVar("_Name")
_Result = TypeVar("_Result")
Steps: TypeAlias = Generator[Step, Any, _Result]


def for_each_record(
    keys: Mapping[_Name, StorageKey],
    handle: Callable[[_Name, StorageKey], object],
    *,
    with_traces: bool = False,
) -> Steps[None]:
    """Call `handle` with each item of `keys`, in a turn that has read the key's record."""
    left = [*keys.items()]
    while left:
        count = yield Fetch([key for _, key in left], with_traces)
        for name, key in left[:count]:
            handle(name, key)
        del left[:count]


def without_waiting(work: Callable[..., None], *arguments: object) -> Steps[None]:
    """Turn a call into a task, so that it runs in a turn that still has time for a scan."""
    work(*arguments)
    yield from ()
