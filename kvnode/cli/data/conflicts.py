"""`kvnode conflicts`: lists keys with concurrent versions, both open and resolved.

Every node is queried, and the nodes that do not respond are named. A conflict that several replicas
report is shown once, with the versions from all of them.
"""

from __future__ import annotations

import sys

from kvclient._transport.conflict_merge import merged_conflicts
from kvclient.results import Conflict, Sibling
from kvnode.cli import admin_rpc, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.data.resolution import VOTES_NOTE, shown_outcomes, shown_rule
from kvnode.cli.errors import CommandError
from kvproto import kv_pb2
from kvproto.text.formatting import printable

_COLUMNS = ("keyspace", "key", "version", "written", "votes", "outcome", "value", "settled")


def conflicts(arguments: Arguments) -> int:
    """List keys with concurrent versions: the open ones, then those that were settled."""
    known = target.topology(arguments)
    if arguments.keyspace not in (None, *(one.name for one in known.keyspaces)):
        raise CommandError(f"keyspace {arguments.keyspace!r} does not exist")
    members = {member.address: member.id for member in known.members}
    request = kv_pb2.ListConflictsRequest(
        keyspace=arguments.keyspace or "", limit=arguments.limit, state=arguments.state or ""
    )
    pages, unresponsive, is_cut = _pages(members, request, known.cluster_id)
    resolve = {one.name: one.resolve for one in known.keyspaces}
    listed = merged_conflicts(
        pages, by_time={name for name in resolve if resolve[name] != "majority"}
    )
    opened = [one for one in listed if one.is_open]
    settled = [one for one in listed if not one.is_open]
    rows = [
        row
        for one in opened[: arguments.limit]
        for row in _open_rows(one, resolve.get(one.keyspace, ""))
    ]
    rows += [row for conflict in settled[: arguments.limit] for row in _settled_rows(conflict)]
    if rows or not terminal.is_terminal():
        terminal.table(
            _COLUMNS,
            rows,
            right="votes",
            text="key,outcome",
            cut="value",
            spare="settled,written,version",
            headings={"settled": "resolved at"},
        )
    if terminal.is_terminal():
        if rows:
            print(f"\n{VOTES_NOTE}")
        totals = _totals(len(opened), len(settled), arguments.state)
        print(f"at least {totals}" if is_cut or unresponsive else totals)
    if is_cut or max(len(opened), len(settled)) > arguments.limit:
        sys.stdout.flush()
        print("kvnode: not all conflicts are listed: raise --limit", file=sys.stderr)
    if unresponsive:
        raise CommandError(
            f"the list may be incomplete: no response from {', '.join(unresponsive)}"
        )
    return 0


def _totals(opened: int, settled: int, state: str | None) -> str:
    """Return the number of conflicts in each state that was requested."""
    if state == "settled":
        return f"{terminal.count(settled, 'conflict')} resolved (settled)"
    unresolved = f"{terminal.count(opened, 'conflict')} unresolved (open)"
    return unresolved if state else f"{unresolved}, {settled:,} resolved (settled)"


def _pages(
    members: dict[str, str], request: kv_pb2.ListConflictsRequest, cluster_id: bytes
) -> tuple[list[list[kv_pb2.Conflict]], list[str], bool]:
    """Return each node's conflicts up to about twice the limit, the unresponsive nodes, and whether
    any node has more.
    """
    found: dict[str, list[kv_pb2.Conflict]] = {address: [] for address in members}
    statuses = admin_rpc.statuses(members, skips_down=True)
    after = {address: b"" for address in members if statuses[address] != admin_rpc.TIMED_OUT}
    unresponsive, is_cut = [members[address] for address in members if address not in after], False
    while after:
        query, after = after, {}
        for address, start in query.items():
            page = _page(address, request, start, cluster_id)
            if isinstance(page, str):
                unresponsive.append(members[address])
                continue
            found[address] += page.conflicts
            if page.next and len(found[address]) <= 2 * request.limit:
                after[address] = page.next
            elif page.next:
                is_cut = True
    return list(found.values()), unresponsive, is_cut


def _page(
    address: str, query: kv_pb2.ListConflictsRequest, start: bytes, cluster_id: bytes
) -> kv_pb2.ListConflictsResponse | str:
    request = kv_pb2.ListConflictsRequest()
    request.CopyFrom(query)
    request.after = start
    parse = kv_pb2.ListConflictsResponse.FromString
    return admin_rpc.call_all([address], "ListConflicts", request, parse, cluster_id=cluster_id)[
        address
    ]


def _open_rows(conflict: Conflict, resolve: str) -> list[list[str]]:
    leads = "winning so far" if terminal.is_terminal() else "leads"
    shown = shown_outcomes(conflict.siblings, resolve, wins=leads)
    return [
        _row(conflict, one, _votes(conflict, one), outcome)
        for one, outcome in zip(conflict.siblings, shown, strict=True)
    ]


def _settled_rows(conflict: Conflict) -> list[list[str]]:
    """Return the table rows of a resolved conflict: one for the winning version, with the rule that
    chose it, and one for each losing version.
    """
    winner = conflict.winner
    rows = []
    if winner is not None:
        won = f"won: {shown_rule(conflict.rule)}"
        rows.append(_row(conflict, winner, "-", won, has_value=conflict.has_value))
    return rows + [_row(conflict, one, _votes(conflict, one), "lost") for one in conflict.siblings]


def _row(
    conflict: Conflict, one: Sibling, votes: str, outcome: str, *, has_value: bool = True
) -> list[str]:
    inside = f" in {printable(conflict.collection)}" if conflict.collection else ""
    return [
        conflict.keyspace,
        printable(conflict.key) + inside,
        one.dot,
        terminal.instant(one.timestamp),
        votes,
        outcome,
        terminal.brief_value(one) if has_value else "-",
        "-" if conflict.is_open else terminal.instant(conflict.settled_ms << 16),
    ]


def _votes(conflict: Conflict, one: Sibling) -> str:
    return str(list(conflict.votes.values()).count(one.dot))
