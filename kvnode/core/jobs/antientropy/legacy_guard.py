"""Keeps nodes of release 0.2.0 from crashing while a cluster is upgraded.

A node of 0.2.0 crashes when an exchange that it started has listed 16 consecutive pages of one
collection. An upgraded node has just been down, so it is likely to differ from the other replicas,
and all of them would crash within seconds of its return. It therefore refuses the request for the
16th page. The old node ends that exchange as incomplete and tries again at its next sweep. The
partition is repaired by read repair, or by the first exchange that an upgraded node starts.

Requests of 0.1.0 look the same and are refused too. Nothing here can protect two old nodes from
each other.
"""

from __future__ import annotations

from kvnode.core.keys import Partition, StorageKey, is_storage_key
from kvnode.core.messages.background import KeysRequest
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.chunk_digests import collection_of
from kvnode.core.ring.features import FeatureLevel, PeerLevels

# These constants describe the code of release 0.2.0, so they must stay as they are even if the
# current page size changes.
_PAGE_KEYS = 128
_FATAL_PAGE = 16


class LegacyGuard:
    """Detects key listings that would crash a peer of release 0.2.0, by counting the consecutive
    pages of one collection that the peer requests.
    """

    __slots__ = ("_pages", "_peer_levels", "_reported")

    def __init__(self, peer_levels: PeerLevels) -> None:
        self._peer_levels = peer_levels
        self._pages: dict[tuple[NodeNumber, Partition], tuple[StorageKey, int]] = {}
        """For each peer and partition: the collection that the peer is listing, and the number of
        pages requested so far.
        """
        self._reported: set[NodeNumber] = set()

    def must_refuse(self, peer: NodeNumber, request: KeysRequest) -> bool:
        """Count a request for keys, and return whether answering it could crash the peer."""
        is_upgraded = self._peer_levels.supports(peer, FeatureLevel.LARGE_COLLECTION_EXCHANGES)
        if is_upgraded or request.wants_records or request.limit != _PAGE_KEYS:
            return False
        previous = self._pages.pop((peer, request.partition), None)
        if not is_storage_key(request.start):
            # The request starts at a ring token, not at a key, so it is the first page of a range.
            return False
        # Each page starts right after the last key of the previous page. So when a request first
        # starts inside a collection, the peer is already on its second page of that collection.
        collection = collection_of(StorageKey(request.start))
        page = previous[1] + 1 if previous is not None and previous[0] == collection else 2
        self._pages[peer, request.partition] = (collection, page)
        return page >= _FATAL_PAGE

    def alarms_for(self, peer: NodeNumber) -> list[str]:
        """Return an alarm message the first time that a peer's request is refused, and none
        later.
        """
        if peer in self._reported:
            return []
        self._reported.add(peer)
        alarm = (
            f"node {peer} runs an older release (before 0.3.0), which can crash during "
            "anti-entropy repair of a collection with thousands of entries. This node refuses "
            f"the repair requests that would crash it: upgrade node {peer}"
        )
        return [alarm]
