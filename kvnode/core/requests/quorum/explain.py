"""Builds the result of a read, including its siblings, votes and each replica's response.

The context that is returned with a value covers only what the reader was shown: the value, equal
siblings, and superseded versions. A put with that context leaves the hidden losing siblings in
place. A client that has merged all siblings uses the `merged` context, which covers them all.
"""

from __future__ import annotations

from kvnode.core.messages.events import (
    Detail,
    Failure,
    GetResult,
    NodeNumber,
    ReplicaReport,
    SiblingReport,
    Status,
)
from kvnode.core.requests.quorum.read import ReadOp
from kvnode.core.requests.quorum.typed_results import NO_DETAIL, typed_result
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.context import sign_context
from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    join,
    trim_context,
    without_hidden,
)
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.resolve import Decision, counted_votes, losers_to, rule_for
from kvnode.core.versions.types.table import type_of
from kvproto.formats.replica_answers import ABSENT, PENDING, RECORD, UNREADABLE, code_of


def describe(op: ReadOp, decision: Decision, merged: Record) -> Detail:
    """Return a finished read's siblings, votes and repairs, and each replica's response if the
    client asked for an explanation.
    """
    explained = op.request.explain
    if decision.winner is not None and type_of(merged).is_convergent:
        # The versions of a convergent type, such as a counter, together form one value with one
        # expiry. Report them as a single version and not as siblings.
        merged = Record(merged.context, (decision.winner,), ())
    index = {version.dot: at for at, version in enumerate(merged.versions)}
    votes = counted_votes(merged)
    return Detail(
        siblings=sibling_reports(merged, decision, op.expiry_time_ms),
        votes=tuple((vote.owner, index[vote.dot]) for vote in merged.votes),
        rule=decision.rule,
        replicas=tuple(_report(op, node, votes) for node in _reported_nodes(op))
        if explained
        else (),
        repaired=tuple(op.repaired),
        repair_failed=op.repair_failed,
        is_explained=explained,
    )


def answer(
    op: ReadOp, decision: Decision, merged: Record, cluster_key: bytes
) -> GetResult | Failure:
    """Return the client's result for a finished read, with signed contexts."""
    winner = decision.winner
    received, shown = contexts(op, decision, merged)
    context = _sign(cluster_key, op, shown)
    has_story = len(merged.versions) > 1 or op.repair_failed or op.request.explain
    detail = describe(op, decision, merged) if has_story else None
    if op.request.with_versions:
        detail = (detail or NO_DETAIL)._replace(versions=merged.versions)
    if detail is not None and shown is not received:
        detail = detail._replace(merged=_sign(cluster_key, op, received))
    result = GetResult(
        op.request.id,
        None if winner is None or winner.is_absence(op.expiry_time_ms) else winner.value,
        context,
        0 if winner is None else winner.timestamp,
        decision.confidence,
        detail,
        0 if winner is None else winner.expires_ms,
    )
    if op.request.with_header or type_of(merged).is_convergent:
        return typed_result(result, merged.versions, with_header=op.request.with_header)
    return result


def contexts(op: ReadOp, decision: Decision, merged: Record) -> tuple[Context, Context]:
    """Return two causal contexts: one for all versions that a read found, and one for only the
    versions that the client is shown.

    The two contexts are the same object if no losing sibling is hidden from the client.
    """
    received = merged.context
    if len(merged.versions) < 2 and op.replies.reaped is NOTHING_SEEN:
        return received, received  # The usual case: the key has no siblings.
    alive = [version.dot for version in merged.versions]
    if op.replies.reaped is not NOTHING_SEEN:
        received = trim_context(join(received, op.replies.reaped), alive)
    if len(alive) < 2 or rule_for(op.request.keyspace, op.request.key) is Resolve.SIBLINGS:
        return received, received
    hidden = losers_to(decision.winner, merged, op.expiry_time_ms)
    if not hidden:
        return received, received
    shown = [dot for dot in alive if dot not in hidden]
    return received, trim_context(without_hidden(received, hidden, shown=shown), shown)


def sibling_reports(
    merged: Record, decision: Decision | None, now_ms: int
) -> tuple[SiblingReport, ...]:
    """Return a report of every sibling at cluster time `now_ms`, with the winner marked."""
    winner = decision.winner if decision is not None else None
    won = winner.dot if winner is not None else None
    return tuple(_sibling(version, now_ms, won=version.dot == won) for version in merged.versions)


def name_dot(dot: Dot) -> str:
    """Format a version id (dot) for display: the actor in hexadecimal, then the counter in
    decimal.
    """
    return f"{dot.actor:016x}:{dot.counter}"


def _sign(cluster_key: bytes, op: ReadOp, seen: Context) -> bytes:
    return sign_context(cluster_key, op.request.key, seen) if seen != NOTHING_SEEN else b""


def _sibling(version: Version, now_ms: int, *, won: bool) -> SiblingReport:
    is_absence = version.is_absence(now_ms)
    return SiblingReport(
        version.dot.actor, version.dot.counter, version.timestamp,
        b"" if is_absence else version.value, is_absence, version.expires_ms,
        won, version.write_id,
    )  # fmt: skip


def _reported_nodes(op: ReadOp) -> list[NodeNumber]:
    """Return the owners, followed by the fallback nodes that were asked."""
    return [*op.owners, *(node for node in op.contacted if node not in op.owners)]


def _report(op: ReadOp, node: NodeNumber, votes: dict[int, Dot]) -> ReplicaReport:
    replies, is_owner = op.replies, node in op.holders
    reply = replies.answered.get(node)
    vote = name_dot(votes[node]) if node in votes else ""
    if reply is None:
        answer = replies.failed.get(node, "not asked" if node not in op.contacted else PENDING)
        checksum = "failed" if code_of(answer) in UNREADABLE else "unknown"
        latency = replies.at.get(node, 0)
        return ReplicaReport(node, answer, latency, (), vote, True, is_owner, checksum)
    kept = RECORD if is_owner else "hint"
    answer = kept if reply.record else ABSENT
    return ReplicaReport(
        node, answer, replies.at[node], _dots(op, replies.record_of(node)), vote,
        reply.status is not Status.UNPROVEN, is_owner, "ok",
    )  # fmt: skip


def _dots(op: ReadOp, data: bytes) -> tuple[str, ...]:
    if not data:
        return ()
    try:
        return tuple(name_dot(version.dot) for version in decode(op.request.key, data).versions)
    except DamagedRecord:
        return ()
