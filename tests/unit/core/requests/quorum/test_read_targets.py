"""Tests for the order in which a read queries nodes: nearest replicas first, each only once."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages.events import NodeNumber
from kvnode.core.requests.quorum.read import ReadOp
from kvnode.core.requests.quorum.replies import ReadReplies
from kvproto.formats.replica_answers import UNREACHED
from tests.unit.core.builders import KEY, get


class TargetSelector(ReadOp):
    """A read that only chooses its targets, and serves as its own effects object."""

    def __init__(
        self,
        owners: Sequence[NodeNumber] = (1, 2, 3),
        *,
        late: Sequence[NodeNumber] = (),
        other_row: Sequence[NodeNumber] = (),
    ) -> None:
        self.request, self.owners, self.holders = get(), owners, (*owners, *other_row)
        self.replies = ReadReplies(KEY, owners, holders=self.holders)
        self.contacted, self._late, self._reachable = [], set(), list(owners)
        self._may_add_fallbacks = True
        self._suspects = late

    def request_read(self, op: TargetSelector, node: NodeNumber) -> None:
        assert op is self

    def is_suspect(self, node: NodeNumber) -> bool:
        return node in self._suspects

    def others(self, op: TargetSelector) -> list[NodeNumber]:
        return [node for node in op.holders if node not in op.owners]

    def fallbacks(self, op: TargetSelector) -> list[NodeNumber]:
        return [8, 9]

    def more(self, count: int) -> int:
        return self._request_more(self, count)

    def everybody(self) -> None:
        self._add_all_candidates(self)
        self._request_more(self, len(self._reachable))


def test_requested_number_of_nodes_is_queried_without_repeats() -> None:
    read = TargetSelector()
    assert read.more(2) == 2
    assert read.contacted == [1, 2]
    assert read.more(2) == 1
    assert read.contacted == read.outstanding() == [1, 2, 3]


def test_suspect_replica_is_queried_but_not_counted_on() -> None:
    read = TargetSelector(late=[1])
    assert read.more(1) == 1
    assert read.contacted == [1, 2]


def test_failed_replica_is_not_queried() -> None:
    read = TargetSelector()
    read.replies.failed[1] = UNREACHED
    read.more(2)
    assert read.contacted == [2, 3]


def test_widened_read_queries_pending_replicas_and_fallbacks_once() -> None:
    read = TargetSelector(other_row=[4])
    read.more(2)
    read.everybody()
    read.everybody()
    assert read.contacted == [1, 2, 3, 4, 8, 9]
