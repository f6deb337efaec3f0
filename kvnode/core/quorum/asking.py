"""Whom a read asks: the nearest owners, others in the place of those that fail or are silent, and
then stand-ins.

Laws: nobody is asked twice, nor anybody that has failed; stand-ins are thought of once, and only
where owners are too few; of a key whose copies move the other row is asked only by a read that must
see more than r owners show.
Tests: tests/unit/core/quorum/test_asking.py, test_read.py. Source: docs/internals/read-path.md.
Left out: when anybody is to be asked (kvnode.core.quorum.read).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

from kvnode.core.messages import ClientGet, NodeNumber
from kvnode.core.quorum.read_effects import ReadEffects
from kvnode.core.quorum.replies import ReadReplies


class Asking:
    """Who was asked by one read, and who may be."""

    # A base of the read, not a part of it: there is one for each operation.
    __slots__ = (
        "_late",
        "_may_stand_in",
        "_reachable",
        "asked",
        "holders",
        "owners",
        "replies",
        "request",
    )

    request: ClientGet
    owners: Sequence[NodeNumber]
    """Those that reads ask: r of them must answer."""
    holders: Sequence[NodeNumber]
    """All who hold the key: the owners, and while its copies move those of its other row."""
    replies: ReadReplies
    asked: list[NodeNumber]
    _late: set[NodeNumber]
    """Those that were asked and have been silent for too long; they may yet answer."""
    _reachable: list[NodeNumber]
    _may_stand_in: bool
    """Stand-ins have not been thought of yet."""

    def silent(self) -> list[NodeNumber]:
        """Return those that were asked and have neither answered nor failed."""
        return [node for node in self.asked if not self.replies.has(node)]

    def _hopeful(self) -> int:
        """Return how many may well answer: they were asked, and are not silent for too long."""
        return sum(node not in self._late for node in self.silent())

    def _think_of_stand_ins(self, fx: ReadEffects[Self]) -> None:
        if self._may_stand_in:
            self._may_stand_in = False
            self._reachable += fx.stand_ins(self)

    def _think_of_all(self, fx: ReadEffects[Self]) -> None:
        """More must be seen than r owners show: whoever holds the key may be asked, or stand in."""
        if len(self.holders) > len(self.owners):
            self._reachable += [n for n in fx.others(self) if n not in self._reachable]
        self._think_of_stand_ins(fx)

    def _ask_owners(self, fx: ReadEffects[Self]) -> None:
        """Ask all owners that have not been asked."""
        for node in self._fresh():
            if node in self.owners:
                self._ask_one(node, fx)

    def _ask(self, fx: ReadEffects[Self], count: int) -> int:
        """Ask more, owners first, until `count` of them may well answer; returns how many may."""
        hopeful = 0
        for node in self._fresh():
            hopeful += hopeful < count and self._ask_one(node, fx)
        return hopeful

    def _ask_one(self, node: NodeNumber, fx: ReadEffects[Self]) -> bool:
        """Ask a node; says whether it may well answer. One that is silent already is late."""
        self.asked.append(node)
        if is_late := fx.is_suspect(node):
            self._late.add(node)
        fx.ask(self, node)
        return not is_late

    def _fresh(self) -> list[NodeNumber]:
        failed = self.replies.failed
        return [n for n in self._reachable if n not in self.asked and n not in failed]
