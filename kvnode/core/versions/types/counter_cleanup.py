"""Decides when a counter needs cleanup, and computes the state that replaces it.

A counter keeps a total for each writer, also after a delete, because a writer that continues would
otherwise bring its whole total back. A writer's id says when the writer ends
(kvproto.policy.counter_writers). After that its total is final, and the cleanup job
(kvnode.core.jobs.reaping.cleanup) can do one of two things:

- *Fold* the ended writers into one sum. The counter's value does not change.
- *Close* a deleted or expired counter whose writers have all ended. The result is a tombstone
  without writers, sum or expiry. It adds nothing to a counter that starts again under the same key,
  so each replica can purge it independently.

A former typed key is closed in the same way, once its members have been swept
(kvnode.redis.typed.sweeps).

Invariants:
- The result includes (dominates) the state from which it was computed.
- The result depends only on that state and the cutoff. Two results with the same horizon have the
  same folded sum.
- A put, an increment or a touch that is concurrent with the cleanup keeps its effect.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.constants import COUNTER_WRITERS_KEPT, EXPIRES_MS_MAX
from kvnode.core.versions.dvvset import Version
from kvnode.core.versions.hlc import Timestamp, wall_ms
from kvnode.core.versions.types.base import CleanupRule, EncodedState
from kvnode.core.versions.types.counter import (
    CLOSED_ID,
    COUNTER,
    CounterBase,
    CounterState,
    WriterTotals,
)
from kvnode.core.versions.types.header import cleared_by
from kvproto.policy.counter_writers import writer_end_ms


def gone_at(state: CounterState) -> int | None:
    """Return when a counter was deleted or expires, in ms since 1970, or None if it stays."""
    if state.sweep_due() is not None:
        return None
    if (header := state.ruling_header()) is not None:
        return None if header.type_at(0) else wall_ms(Timestamp(header.changed(0)))
    base = state.base
    if base is None:
        return None
    changed_ms = wall_ms(Timestamp(max(base.stamp, base.touched)))
    # Records of releases up to 0.2.0 store "never expires" as the largest possible expiry.
    if 0 < base.expires_ms < EXPIRES_MS_MAX:
        return max(changed_ms, base.expires_ms)
    return changed_ms if state.value(0) is None else None


def is_gone(state: CounterState, cutoff_ms: int) -> bool:
    """Return whether a counter was deleted or had expired at the cutoff, with no expiry to come."""
    at = gone_at(state)
    return at is not None and at <= cutoff_ms


def ended_writers(state: CounterState, cutoff_ms: int) -> list[int]:
    """Return the sorted ids of the counter's writers that had ended at the cutoff."""
    return [writer for writer in sorted(state.totals.of) if writer_end_ms(writer) <= cutoff_ms]


def closable_at(state: CounterState) -> int | None:
    """Return when a counter is gone and its last writer has ended, or None if the counter stays."""
    at, writers = gone_at(state), state.totals.of
    return max(at, writer_end_ms(max(writers))) if at is not None and writers else at


def cleanup_due(state: CounterState) -> int | None:
    """Return the cutoff from which a counter should be closed or folded, or None for never.

    A counter with few writers is not folded, because that would save less than it costs.
    """
    times, writers = [], state.totals.of
    if state.base is None and state.header is None and len(writers) < COUNTER_WRITERS_KEPT:
        return None  # The usual case: the counter has only been incremented.
    if (at := state.sweep_due()) is not None:
        times.append(at)
    if (at := closable_at(state)) is not None:
        times.append(at)
    if len(writers) >= COUNTER_WRITERS_KEPT:
        last, witness = sorted(writers)[COUNTER_WRITERS_KEPT - 1], _witness(state)
        if witness is None or last < witness:
            times.append(writer_end_ms(last))
    return min(times, default=None)


def is_lasting(state: CounterState) -> bool:
    """Return whether a state is that of a counter which has no expiry and needs no cleanup."""
    has_expiry = state.base is not None and state.base.expires_ms
    return state.header is None and not has_expiry and cleanup_due(state) is None


def cleaned(state: CounterState, cutoff_ms: int) -> CounterState | None:
    """Return the closed or folded state of a counter, or None if there is nothing to do.

    Args:
        state: The merged state of all replicas. It must include every increment of the writers that
            had ended at the cutoff.
        cutoff_ms: A time that has passed on every node's clock.
    """
    ended = ended_writers(state, cutoff_ms)
    if is_gone(state, cutoff_ms) and len(ended) == len(state.totals.of):
        return closed(state)
    if (witness := _witness(state)) is not None:
        ended = [writer for writer in ended if writer < witness]
    return state.fold(ended[-1] + 1) if ended else None


def closed(state: CounterState) -> CounterState:
    """Return the tombstone for a deleted or expired counter whose writers have all ended."""
    base, totals, header = state
    stamp, touched = (base.stamp, base.touched) if base else (0, 0)
    if header is not None:
        # The header stops ruling, so that it does not hide a counter that starts afresh.
        stamp = max(stamp, header.created)
        header = header._replace(swept=max(header.swept, cleared_by(stamp)))
    # The horizon exceeds that of any fold of the same writers, so the sum 0 wins a merge.
    nothing = WriterTotals({}, max([totals.horizon, *(writer + 1 for writer in totals.of)]) + 1)
    # The new base wins against the old one, but loses to any put or restart that replaces that.
    touched = max(stamp, touched) + 1
    base = CounterBase(stamp, CLOSED_ID, None, 0, nothing, is_sure=True, touched=touched)
    return CounterState(base, nothing, header)


def _witness(state: CounterState) -> int | None:
    """Return the newest writer since a counter's delete, if the increments since add up to 0.

    This writer is not folded. Those increments would otherwise look like none, and the key would
    seem to be deleted still.
    """
    if state.base is None or state.base.value is not None or state.number():
        return None
    cut = state.cut().of
    since = (writer for writer, total in state.totals.of.items() if cut.get(writer) != total)
    return max(since, default=None)


class CounterCleanup(CleanupRule):
    """Adapts the functions above to the interface that the cleanup job uses."""

    def due(self, versions: Sequence[Version]) -> int | None:
        """Return when the counter can be folded or closed."""
        return cleanup_due(COUNTER.state_of(versions))

    def clean(self, versions: Sequence[Version], cutoff_ms: int) -> EncodedState | None:
        """Fold or close the counter."""
        state = cleaned(COUNTER.state_of(versions), cutoff_ms)
        return None if state is None else COUNTER.encoded(state)
