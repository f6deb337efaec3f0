"""The key browser's lists: keyspaces, keys, collections, entries and conflicts.

A page with a cursor can be short or empty, as the page of any scan can.
"""

from __future__ import annotations

from kvnode.browser.documents import (
    PAGE_ROWS,
    Json,
    Query,
    node_name,
    outcomes_of,
    placement,
    sibling_preview,
)
from kvnode.browser.summaries import PAGE_COST, summaries
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.ring.rights import Role
from kvnode.redis.procedures.steps import Steps, execute, wait
from kvnode.redis.state.session import Session
from kvnode.reports.sibling_outcomes import Outcome
from kvnode.runtime.admin.conflicts import Conflicts
from kvnode.runtime.admin.web_ui.key_text import escape
from kvnode.runtime.clients.requests import ScanRequest, ScanResult
from kvproto import kv_pb2
from kvproto.text.formatting import plain_rule

_SCANS_PER_PAGE = 12
_KEYS_PER_SCAN = 10
"""The values of this many keys are in memory at a time. Their sizes are unknown beforehand."""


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
    has_values = what is not ScanDetail.COLLECTIONS
    untyped = "value" if has_values else "collection"
    rows: list[Json] = []
    cursor, cost = query.cursor, 0
    for _ in range(_SCANS_PER_PAGE):
        wanted = min(PAGE_ROWS - len(rows), _KEYS_PER_SCAN if has_values else PAGE_ROWS)
        page: ScanResult = yield from execute(scan._replace(limit=wanted, cursor=cursor))
        found: dict[bytes, Json] = {key: {} for key in page.keys}
        if has_values:
            found, added = yield from summaries(session, query, page.keys)
            cost += added
        rows += [
            {"key": escape(key), "type": row.key_type.label if row.key_type else untyped}
            | placement(session, query.collection or key)
            | found[key]
            for key, row in zip(page.keys, page.rows, strict=True)
            if key in found
        ]
        cursor = page.cursor
        if not cursor or len(rows) >= PAGE_ROWS or cost >= PAGE_COST:
            break
    return {"rows": rows, "cursor": cursor.hex()}


def conflicts(session: Session, log: Conflicts, query: Query) -> Steps[Json]:
    """Return a page of this node's conflicts.

    The view "open" has the open conflicts of all keyspaces. The view "conflicts" has the open ones
    of one keyspace, and then its settled ones.
    """
    keyspace, state = ("", "open") if query.view == "open" else (query.keyspace, "")
    request = kv_pb2.ListConflictsRequest(
        keyspace=keyspace, state=state, limit=PAGE_ROWS, after=query.cursor
    )
    page = yield from wait(log.page_for_caller(request))
    resolve = {each.name: each.resolve for each in session.host.node.topology.keyspaces}
    rows = [conflict_row(each, resolve.get(each.keyspace, "")) for each in page.conflicts]
    return {"rows": rows, "cursor": page.next.hex()}


def conflict_row(conflict: kv_pb2.Conflict, resolve: str) -> Json:
    """Describe a conflict of a keyspace with this setting `resolve`."""
    siblings = conflict.siblings
    is_settled = bool(conflict.settled_ms)
    found = [Outcome.LOSES] * len(siblings) if is_settled else outcomes_of(siblings, resolve)
    return {
        "keyspace": conflict.keyspace,
        "collection": escape(conflict.collection),
        "key": escape(conflict.key),
        "settled_ms": conflict.settled_ms,
        "awaits_merge": Outcome.AWAITS_MERGE in found,
        "rule": plain_rule(conflict.rule),
        "losers": [
            sibling_preview(one)
            for one, outcome in zip(siblings, found, strict=True)
            if outcome in (Outcome.LOSES, Outcome.OUTDATED)
        ],
    }
