"""Converts scan requests and pages as a node does, but without an event loop."""

from __future__ import annotations

from kvnode.core.messages.scans import ClientList, ListResult, ScanDetail
from kvnode.runtime.clients import lists
from kvnode.runtime.clients.requests import ScanRequest
from kvnode.runtime.clients.rights.permits import scan_for_caller
from kvnode.runtime.clients.scans import scan_result
from kvnode.runtime.clients.validation import Validator
from kvproto import kv_pb2


def list_of(validator: Validator, wire: kv_pb2.ListRequest, timeout_ms: int) -> ClientList:
    """Return the core's scan request for a ListRequest."""
    return scan_for_caller(validator, 1, lists.decode_scan(wire), timeout_ms)


def encode_page(validator: Validator, scan: ClientList, page: ListResult) -> kv_pb2.ListResponse:
    """Return the ListResponse for a page of the core."""
    with_entries = scan.span.is_entries_only and scan.what is ScanDetail.ITEMS
    request = ScanRequest(scan.keyspace.name, scan.what, with_entries=with_entries)
    steps = lists.encode_page(request, scan_result(validator, scan, page))
    try:
        while True:
            steps.send(None)
    except StopIteration as done:
        return done.value
