"""Reads the record that is stored under a key itself, which for a typed key is its header.

A get refuses typed keys, so the record is read with a scan of the key's token alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvclient._calls import validation
from kvclient._calls.scan_pages import page_of
from kvclient.errors import PermissionDenied
from kvproto import kv_pb2 as pb
from kvproto.formats.token import token

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

_TOKENS = 1 << 64


class OwnRecords:
    """Reads single records of one keyspace in their backup encoding."""

    def __init__(self, keyspace: str) -> None:
        self._keyspace = keyspace
        self._is_possible: bool | None = None
        """Whether the cluster serves such scans to this user, once that is known."""

    def request_for(self, key: bytes) -> pb.ListRequest:
        """Return the scan of a key's own record and members. Nodes latch its first page."""
        request = validation.listing(self._keyspace, pb.LIST_RECORDS, None, prefix=key)
        request.first_token = token(self._keyspace, key)
        request.end_token = (request.first_token + 1) % _TOKENS
        return request

    async def read(self, key: bytes, cluster: ClusterConnection, timeout_s: float) -> bytes | None:
        """Return a key's record, which is empty if it has none, or raise KVError.

        The result is None if a node is too old to limit a scan to one token, or if the user may
        not read the whole keyspace, which every scan of records requires.
        """
        request = self.request_for(key)
        request.limit = 1
        if self._is_possible is None:
            probe = self.request_for(key)
            probe.limit, probe.first_token, probe.end_token = 1, 0, 1
            try:
                self._is_possible = (await page_of(cluster, probe, timeout_s)).in_token_range
            except PermissionDenied:
                self._is_possible = False
        if not self._is_possible:
            return None
        while True:
            page = await page_of(cluster, request, timeout_s)
            for row in page.entries:
                return row.value if (row.collection, row.key) == (b"", key) else b""
            if page.ends_token_range or not page.next:
                return b""
            request.cursor = page.next
