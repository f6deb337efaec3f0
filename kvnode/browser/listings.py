"""The key browser's lists: keyspaces, keys, collections, entries and conflicts.

A page with a cursor can be short or empty, as the page of any scan can.
"""

from __future__ import annotations

from kvnode.browser.documents import PAGE_ROWS, Json, Query, node_name, placement, stored_preview
from kvnode.core.scan_messages import ScanDetail
from kvnode.core.users.rights import Role
from kvnode.redis.procedures.steps import Steps, execute, wait
from kvnode.redis.state.session import Session
from kvnode.runtime.admin.conflicts import Conflicts
from kvnode.runtime.admin.web_ui.key_text import escape
from kvnode.runtime.clients.requests import ScanRequest, ScanResult
from kvproto import kv_pb2
from kvproto.formatting import plain_rule

_SCANS_PER_PAGE = 8


def keyspaces(session: Session) -> Json:
    """Return the keyspaces in which the caller may read, each with the permitted prefixes."""
    node, principal = session.host.node, session.caller.principal
    rights = user.rights if (user := principal.find()) else ()
    readable = []
    for name in sorted(each.name for each in node.topology.keyspaces):
        prefixes = {each.prefix for each in rights if each.covers(Role.READ, name, each.prefix)}
        if prefixes:
            readable.append({"name": name, "prefixes": [escape(each) for each in sorted(prefixes)]})
    return {
        "node": node_name(session, node.number),
        "user": "" if principal.is_unrestricted else principal.name,
        "keyspaces": readable,
    }


def names(session: Session, query: Query, what: ScanDetail) -> Steps[Json]:
    """Return a page of keys, of collection names, or of the entries of one collection."""
    scan = ScanRequest(query.keyspace, what, query.collection, query.prefix)
    untyped = "collection" if what is ScanDetail.COLLECTIONS else "value"
    rows: list[Json] = []
    cursor = query.cursor
    for _ in range(_SCANS_PER_PAGE):
        wanted = PAGE_ROWS - len(rows)
        page: ScanResult = yield from execute(scan._replace(limit=wanted, cursor=cursor))
        rows += [
            {"key": escape(key), "type": row.key_type.label if row.key_type else untyped}
            | placement(session, query.collection or key)
            for key, row in zip(page.keys, page.rows, strict=True)
        ]
        cursor = page.cursor
        if not cursor or len(rows) >= PAGE_ROWS:
            break
    return {"rows": rows, "cursor": cursor.hex()}


def conflicts(log: Conflicts, query: Query) -> Steps[Json]:
    """Return a page of this node's conflicts: first the open ones, and then the settled ones."""
    request = kv_pb2.ListConflictsRequest(
        keyspace=query.keyspace, limit=PAGE_ROWS, after=query.cursor
    )
    page = yield from wait(log.page_for_caller(request))
    rows = [
        {
            "collection": escape(each.collection),
            "key": escape(each.key),
            "settled_ms": each.settled_ms,
            "rule": plain_rule(each.rule),
            "losers": [
                "(tombstone)" if one.tombstone else stored_preview(one.value)
                for one in each.siblings
                if not one.won
            ],
        }
        for each in page.conflicts
    ]
    return {"rows": rows, "cursor": page.next.hex()}
