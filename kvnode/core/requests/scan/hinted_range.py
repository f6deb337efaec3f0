"""Tracks the delivery of a key range's hints, which a scan needs if too many replicas are behind.

The scan first asks the fallback nodes to pass those hints on (kvnode.core.requests.hint_relay), and
then reads all healthy replicas. A fallback node passes on a limited number of hints at a time, so
the scan may have to end this step before the end of the range. Like a read, it waits for these
further nodes only a limited time.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.core.messages.events import NodeNumber
from kvnode.core.messages.scans import KeyRange, SliceResponse
from kvnode.core.requests.scan.merging import first_place


class HintedRange:
    """The fallback nodes' responses for one part of a page."""

    __slots__ = ("_responses", "_span", "awaited")

    def __init__(self, span: KeyRange, fallbacks: Iterable[NodeNumber]) -> None:
        self._span = span
        self._responses: list[SliceResponse] = []
        self.awaited = {*fallbacks}

    def add(self, node: NodeNumber, response: SliceResponse) -> None:
        """Record the response of a fallback node."""
        self.awaited.discard(node)
        self._responses.append(response)

    @property
    def place(self) -> bytes:
        """The position up to which all hints were passed on, or empty for the whole range."""
        return first_place(self._responses, is_reverse=self._span.is_reverse)
