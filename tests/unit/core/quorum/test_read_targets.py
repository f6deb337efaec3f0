"""Whom a read asks next: owners by nearness, nobody twice, then whoever else may know more."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages import NodeNumber
from kvnode.core.quorum.read import ReadOp
from kvnode.core.quorum.replies import UNREACHED, ReadReplies
from tests.unit.core.builders import KEY, get


class Asker(ReadOp):
    """A read that only asks; its own effects."""

    def __init__(
        self,
        owners: Sequence[NodeNumber] = (1, 2, 3),
        *,
        late: Sequence[NodeNumber] = (),
        other_row: Sequence[NodeNumber] = (),
    ) -> None:
        self.request, self.owners, self.holders = get(), owners, (*owners, *other_row)
        self.replies = ReadReplies(KEY, owners, holders=self.holders)
        self.asked, self._late, self._reachable = [], set(), list(owners)
        self._may_stand_in = True
        self._suspects = late

    def ask(self, op: Asker, node: NodeNumber) -> None:
        assert op is self

    def is_suspect(self, node: NodeNumber) -> bool:
        return node in self._suspects

    def others(self, op: Asker) -> list[NodeNumber]:
        return [node for node in op.holders if node not in op.owners]

    def stand_ins(self, op: Asker) -> list[NodeNumber]:
        return [8, 9]

    def more(self, count: int) -> int:
        return self._ask(self, count)

    def everybody(self) -> None:
        self._think_of_all(self)
        self._ask(self, len(self._reachable))


def test_as_many_are_asked_as_are_wanted_and_nobody_twice() -> None:
    read = Asker()
    assert read.more(2) == 2
    assert read.asked == [1, 2]
    assert read.more(2) == 1
    assert read.asked == read.silent() == [1, 2, 3]


def test_who_is_late_already_is_asked_and_not_counted_on() -> None:
    read = Asker(late=[1])
    assert read.more(1) == 1
    assert read.asked == [1, 2]


def test_who_has_failed_is_not_asked() -> None:
    read = Asker()
    read.replies.failed[1] = UNREACHED
    read.more(2)
    assert read.asked == [2, 3]


def test_who_must_see_more_asks_the_other_row_and_stand_ins_once() -> None:
    read = Asker(other_row=[4])
    read.more(2)
    read.everybody()
    read.everybody()
    assert read.asked == [1, 2, 3, 4, 8, 9]
