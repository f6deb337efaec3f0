"""`kvnode why-not-reaped`: shows why each replica still stores a deleted key's tombstone.

If a node does not respond, it is named and the exit status is 1. kvnode.core.jobs.reaping.reaper
decides when a tombstone can be removed.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.cli import admin_rpc, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.errors import CommandError
from kvproto import kv_pb2

_STATES = {
    "none": "keeps nothing of it",
    "value": "it has a value",
    "counter": "counter awaits cleanup",
    "typed": "typed key awaits cleanup",
    "recent": "too recent for every clock to agree that it is over",
    "waits": "waits",
    "ready": "goes with the next walk",
    "unreadable": "its record here cannot be read, and is being mended",
}
"""The text of each tombstone state when the output is a pipe. Programs may compare it, so it must
not change.
"""
_STATES_ON_TERMINAL = {
    "none": "no record",
    "value": "has a value",
    "counter": "deleted or expired counter, not a tombstone yet",
    "typed": "deleted, expired or emptied typed key, not a tombstone yet",
    "recent": "tombstone is in its grace period for clock skew",
    "waits": "waiting",
    "ready": "tombstone will be removed in the next background scan",
    "unreadable": "corrupt record, being repaired",
}


def why_not_reaped(arguments: Arguments) -> int:
    """Show what each replica of a key is waiting for before it removes the tombstone."""
    known = target.topology(arguments)
    members = {member.address: member.id for member in known.members}
    request = kv_pb2.WhyNotReapedRequest(keyspace=arguments.keyspace, key=arguments.key)
    parse = kv_pb2.WhyNotReapedResponse.FromString
    answers = admin_rpc.call_all(
        members, "WhyNotReaped", request, parse, cluster_id=known.cluster_id, skips_down=True
    )
    reported = {members[at]: one for at, one in answers.items() if not isinstance(one, str)}
    for one in answers.values():
        if isinstance(one, str) and one.startswith(("NOT_FOUND", "INVALID_ARGUMENT")):
            raise CommandError(one.partition(": ")[2])
    rows = [row for node, one in reported.items() if one.owner for row in _rows(node, one)]
    terminal.table(
        ("owner", "state", "waits for", "why", "lacks"),
        rows,
        text="state,why,lacks",
        headings={"owner": "replica", "lacks": "missing writes"},
    )
    if terminal.is_terminal():
        print(f"\n{_verdict([one.state for one in reported.values() if one.owner])}")
    unresponsive = [members[address] for address, one in answers.items() if isinstance(one, str)]
    if unresponsive:
        raise CommandError(f"no response from {', '.join(unresponsive)}")
    return 0


def _rows(node: str, reported: kv_pb2.WhyNotReapedResponse) -> Iterator[list[str]]:
    states = _STATES_ON_TERMINAL if terminal.is_terminal() else _STATES
    state = states.get(reported.state, reported.state)
    if not reported.waits_for:
        yield [node, state, "-", "-", "-"]
    for each in reported.waits_for:
        yield [node, state, each.node, each.why, ", ".join(each.lacks) or "-"]


def _verdict(states: list[str]) -> str:
    if all(state == "none" for state in states):
        return (
            "no tombstone is stored: it was already removed (reaped), or the key was never written"
        )
    if "value" in states:
        return "there is no tombstone to remove: the key has a value"
    if "typed" in states:
        return (
            "a deleted, expired or emptied typed key becomes a tombstone once its members are "
            "removed, which needs every node to be up and no node to hold hints"
        )
    if "counter" in states:
        return (
            "a deleted or expired counter becomes a tombstone once no client can continue it, "
            "while every node is up and no node holds hints"
        )
    return (
        "a tombstone is reaped (removed) only when every replica has caught up on missed writes "
        "and has seen the delete, not on a timer"
    )
