"""Finds the copies of former members' journals (kvnode.core.jobs.journal.handoff) in one round.

The topology does not list the heirs, so every member is asked.

Invariant: a journal counts as gone only if every member has denied having a copy that continues at
the cursor's place and reaches the end with which its member has left.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages.events import NodeNumber, Status
from kvnode.core.messages.journal import JournalResponse
from kvnode.core.requests.feed import gaps
from kvnode.core.requests.feed.cursor import Cursor
from kvnode.core.ring.topology import Topology


class CopySearch:
    """The responses for the journals that a cursor has yet to read although their members left."""

    def __init__(
        self, cursor: Cursor | None, topology: Topology, holders: Sequence[NodeNumber]
    ) -> None:
        """Begin a search among the members that may hold copies."""
        formers = gaps.former_members(cursor, topology) if cursor else []
        self.places = {member: cursor.places[member] for member in formers} if cursor else {}
        self.found: dict[NodeNumber, JournalResponse] = {}
        self._topology = topology
        self._possible = {member: {*holders} for member in self.places}

    def on_response(self, holder: NodeNumber, response: JournalResponse) -> None:
        """Record a member's response for the journal of `response.member`."""
        member = response.member
        if response.status is Status.DONE and self._is_usable(response):
            self.found.setdefault(member, response)
        elif response.status in (Status.DONE, Status.REFUSED_INVALID):
            self._possible[member].discard(holder)

    def without_gone(self, cursor: Cursor) -> Cursor:
        """Return a cursor in which each journal without a copy is a gap."""
        gone = [member for member, holders in self._possible.items() if not holders]
        return gaps.without_journals(cursor, gone) if gone else cursor

    def _is_usable(self, response: JournalResponse) -> bool:
        place = self.places[response.member]
        end = place._replace(position=response.end)
        is_complete = gaps.has_read_to_departure(self._topology, response.member, end)
        return is_complete and gaps.gap_at(place, response) is None
