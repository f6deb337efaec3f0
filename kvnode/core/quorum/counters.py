"""What a coordinator asks other owners about a counter: before it is put, and now and then to fold
writers that are long gone. And about any key that is to be touched.

A put takes away all that was counted before it began. Its coordinator may not have heard of all of
that, so r owners are asked first, and the put goes on in a later turn. Where too few of them answer
it takes away what this node knows.

Increments of a counter with many writers have those *folded* that began days ago: none of them may
count any more, and once all n owners have told what they hold, while every member is there to bring
what it keeps for others, their totals are final. The same increment is then made again, with the
folded state beside it; it changes nothing else.

A touch (kvnode.core.versions.touch_note) gives another expiry to what r owners hold together. Where
that is nothing, so the client hears; where too few of them answer, it is refused.

Laws: an increment is folded only if all owners have it; a client hears once of its write. Tests:
tests/unit/core/quorum/test_counters.py; as whole clusters: tests/sim/test_counters.py.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvnode.core.constants import COUNTER_GONE_MS, COUNTER_WRITERS_KEPT
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    ClientGet,
    ClientPut,
    ErrorCode,
    Instant,
    NodeNumber,
    PutResult,
)
from kvnode.core.quorum.forwards import Forwards
from kvnode.core.quorum.operations import Operations
from kvnode.core.quorum.put_op import PutOp
from kvnode.core.quorum.read import Then
from kvnode.core.quorum.refusals import refused
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, Record
from kvnode.core.versions.types.counter import COUNTER, RemoteCounterState, first_writer_id
from kvnode.core.versions.types.table import is_absence

_NONE = 0
"""No operation has this id."""
_REST_US = 10_000_000
"""Between two looks whether a counter's writers can be folded."""
_MINUTE_MS = 60_000

_UNTOLD = "read quorum not met: too few replicas returned the key's current record"

Read = Callable[[ClientGet, Then], None]
"""Begins a read for this node itself."""


class Counters:
    """The questions of one node."""

    __slots__ = ("_folds_at", "_forwards", "_ops", "_read", "_replica", "on_touch", "unable")

    def __init__(
        self, ops: Operations, forwards: Forwards, replica: Replica, *, read: Read
    ) -> None:
        self._ops = ops
        self._forwards = forwards
        self._replica = replica
        self._read = read
        self._folds_at = Instant(0)
        self.unable: set[NodeNumber] = set()
        """Members that have told that they know of no counters."""
        self.on_touch: Callable[[StorageKey, bytes], None] = lambda _key, _value: None
        """Called with each value that is about to be touched."""

    def why_refused(self) -> str:
        """Return why nothing may be counted, or touched, at present; empty: it may. A node of a
        version without counters would take what two nodes counted at a time for a conflict, and one
        for its loser; and a touch for a write."""
        for member in self._replica.topology.members if self.unable else ():
            if member.number in self.unable:
                return (
                    f"{member.id} runs a version that does not support counters and touches: "
                    "upgrade it first"
                )
        return ""

    def ask_first(self, origin: int, request: ClientPut) -> None:
        """Have a write go on here once r owners have told what they hold."""
        go_on = self._touch if request.is_touch else self._go_on
        self._ask(request, request.keyspace.r, partial(go_on, origin, request))

    def look(self, op: PutOp) -> None:
        """An increment is done: fold its counter's writers if they are many and some are gone."""
        ops = self._ops
        if op.count is None or len(op.count.totals.of) < COUNTER_WRITERS_KEPT:
            return
        horizon = first_writer_id((ops.wall_ms - COUNTER_GONE_MS) // _MINUTE_MS)
        if ops.now < self._folds_at or min(op.count.totals.of) >= horizon:
            return
        self._folds_at = Instant(ops.now + _REST_US)
        if self._is_whole():
            request = op.request._replace(deadline_us=Instant(ops.now + _REST_US))
            self._ask(request, request.keyspace.n, partial(self._fold, horizon, request))

    def _ask(self, request: ClientPut, r: int, then: Then) -> None:
        seen = request.seen if request.is_touch else NOTHING_SEEN
        get = ClientGet(0, request.key, request.keyspace, r, request.deadline_us, seen, b"", False)
        self._read(get, then)

    def _go_on(
        self, origin: int, request: ClientPut, held: Record | None, is_by_owners: bool
    ) -> None:
        heard = RemoteCounterState(COUNTER.state_of((held or EMPTY).versions), is_by_owners)
        self._forwards.send_on(origin, request._replace(beside=heard), self._replica.number)

    def _touch(self, origin: int, request: ClientPut, found: Record | None, _: bool) -> None:
        if found is None:
            self._ops.answer(origin, refused(request, ErrorCode.UNAVAILABLE, _UNTOLD))
        elif is_absence(found, self._ops.wall_ms):
            self._ops.answer(origin, PutResult(request.id, b"", (), 0, number=b"0"))
        else:
            for version in found.versions:
                self.on_touch(request.key, version.value)
            self._forwards.send_on(origin, request._replace(found=found), self._replica.number)

    def _fold(
        self, horizon: int, request: ClientPut, held: Record | None, is_by_owners: bool
    ) -> None:
        is_as_asked = self._ops.renewed(request) is request  # by the n that it has
        if held is not None and is_by_owners and is_as_asked and self._is_whole():
            heard = RemoteCounterState(COUNTER.state_of(held.versions).fold(horizon), is_by_owners)
            here = self._replica.number
            # The answer comes back here, to no operation.
            self._forwards.send_on(-here, request._replace(id=_NONE, beside=heard), here)

    def _is_whole(self) -> bool:
        """Say whether every member is there, and no copies move."""
        topology = self._replica.topology
        return not (topology.transfers or topology.altering) and all(
            self._ops.is_healthy(each.number) for each in topology.members
        )
