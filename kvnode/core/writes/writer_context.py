"""Computes the causal context that a successful write returns to its client."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from kvnode.core.constants import WRITER_DOTS_MAX
from kvnode.core.versions.dvvset import Context, Record, join, trim_context
from kvnode.core.writes.operation import Change


def writer_context(seen: Context, change: Change, states: Sequence[Record]) -> Context:
    """Return a causal context that covers the write and the versions that the write superseded.

    The context never covers a surviving sibling, because the client's next write would then
    supersede a value that the client has not seen. The client's session replaces `seen` with the
    result, so the result covers `seen` even if the record does not, as after an increment.

    Args:
        seen: The context that the client sent.
        change: The write as its coordinator applied it.
        states: The records of the replicas that acknowledged the write.
    """
    if change.is_superseded:
        return seen
    version = change.version
    # The write has several version ids (dots) if other coordinators applied earlier attempts.
    own = frozenset(
        [old.dot for state in states for old in state.versions if old.write_id == version.write_id]
    )
    context = with_latest_dots(seen, WRITER_DOTS_MAX)
    if all([old.dot for old in state.versions] == [version.dot] for state in states):
        for state in states:
            context = join(state.context, context)
    else:
        context = join(context, Context({}, own))
    return trim_context(context, own)


def with_latest_dots(context: Context, most: int) -> Context:
    """Limit the writes that a context lists individually (`dots`) to the latest `most` for each
    actor (writing node). The version vector is unchanged.
    """
    if len(context.dots) <= most:
        return context
    by_actor = groupby(sorted(context.dots), key=lambda dot: dot.actor)
    kept = frozenset(dot for _, dots in by_actor for dot in [*dots][-most:])
    return Context(context.vector, kept)
