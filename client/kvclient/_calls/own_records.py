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
        self._is_denied = False

    def request_for(self, key: bytes) -> pb.ListRequest:
        """Return the scan of a key's own record and members. Nodes latch its first page."""
        request = validation.listing(self._keyspace, pb.LIST_RECORDS, None, prefix=key)
        request.first_token = token(self._keyspace, key)
        request.end_token = (request.first_token + 1) % _TOKENS
        return request

    async def read(self, key: bytes, cluster: ClusterConnection, timeout_s: float) -> bytes | None:
        """Return a key's record, which is empty if it has none, or raise KVError.

        The result is None if the user may not read the whole keyspace, which every scan of records
        requires.
        """
        request = self.request_for(key)
        request.limit = 1
        while not self._is_denied:
            try:
                page = await page_of(cluster, request, timeout_s)
            except PermissionDenied:
                self._is_denied = True
                break
            for row in page.entries:
                return row.value if (row.collection, row.key) == (b"", key) else b""
            if page.ends_token_range or not page.next:
                return b""
            request.cursor = page.next
        return None
