"""Mutants of counter cleanup: each leaves out one rule that makes folding and reaping safe.

Most of them need a particular order of events, so tests/sim/bugs/histories/cleanup.py has a
scripted history for each. `python -m tests.sim.mutants --cleanup` searches with random plans
instead.
"""

from __future__ import annotations

from kvnode.core.jobs.reaping import cleanup, reaper
from kvnode.core.replica import tombstones
from kvnode.core.versions.types import counter, counter_cleanup
from kvnode.core.writes import increment
from tests.sim.bugs.planted import everywhere, mutant


@mutant("ended", breaks="13-reaped-stays-gone")
def _accepts_ended_writers():
    """A node accepts an increment from a writer that has ended."""
    return everywhere(increment.has_ended, lambda writer, now_ms: False)


@mutant("grace", breaks="13-increment-stays")
def _no_grace_period():
    """A writer is folded as soon as it has ended by one node's clock."""
    return everywhere(cleanup.grace_ms, lambda limits: 0)


@mutant("hints", breaks="13-increment-stays")
def _ignores_hints():
    """A counter is folded while a fallback node holds a hint for it."""
    return [(cleanup.RecordCleanup, "_are_hints_delivered", lambda *_: True)]


@mutant("replicas", breaks="13-increment-stays")
def _reads_two_replicas():
    """A counter is folded after two of its replicas have been read."""
    return everywhere(cleanup.has_all_replicas, lambda replied, replicas: len(replied) >= 2)


@mutant("writers", breaks="13-increment-stays")
def _folds_running_writers():
    """Writers that have not ended are folded too."""
    return everywhere(counter_cleanup.ended_writers, lambda state, _: sorted(state.totals.of))


@mutant("unclosed", breaks="13-reaped-stays-gone")
def _reaps_without_cleanup():
    """A deleted counter is reaped like any tombstone, although its writers may continue."""
    return [(counter.Counter, "is_tombstone", lambda self, state: state.value(0) is None)]


@mutant("early expiry", breaks="13-increment-stays")
def _closes_before_the_expiry():
    """A counter is closed although its expiry is still to come."""
    return everywhere(
        counter_cleanup.is_gone, lambda state, _: counter_cleanup.gone_at(state) is not None
    )


@mutant("open window", breaks="13-increment-stays")
def _keeps_the_expiry():
    """The tombstone of an expired counter keeps the expiry, which hides later increments."""
    closed, is_tombstone = counter_cleanup.closed, counter.Counter.is_tombstone

    def with_expiry(state, expires_ms):
        return state._replace(base=state.base and state.base._replace(expires_ms=expires_ms))

    return [
        *everywhere(closed, lambda state: with_expiry(closed(state), state.base.expires_ms)),
        (counter.Counter, "is_tombstone", lambda self, it: is_tombstone(self, with_expiry(it, 0))),
    ]


@mutant("folded sum", breaks="13-nothing-remains")
def _keeps_the_folded_sum():
    """A delete that is concurrent with a fold does not cancel the folded sum."""
    return [
        (counter.CounterState, "cut", lambda it: (it.base and it.base.cut) or counter.NO_TOTALS)
    ]


@mutant("later touch", breaks="13-nothing-remains")
def _tombstone_cancels_a_touch():
    """A counter's tombstone cancels the expiry that a later touch has set."""
    return everywhere(counter._with_later_touch, lambda winner, loser: winner)


@mutant("reaping hints", breaks="13-reaped-stays-gone")
def _reaps_despite_hints():
    """A counter's tombstone is reaped while a fallback node holds a hint for it."""
    return everywhere(reaper.may_reap_convergent, lambda *_: True)


@mutant("old copy", breaks="13-reaped-stays-gone")
def _takes_back_reaped_states():
    """A replica that has reaped a counter accepts an old state of it."""
    return everywhere(
        tombstones.without_live_states,
        lambda gone, *_: [one for one in gone if one.is_tombstone or not one.type_tag],
    )


@mutant("never due", breaks="13-nothing-remains")
def _is_never_due():
    """No counter is queued for cleanup."""
    return everywhere(counter_cleanup.cleanup_due, lambda state: None)


@mutant("never folded", breaks="13-writers-are-folded")
def _is_never_folded():
    """Only deleted and expired counters are cleaned up."""
    return [(counter.CounterState, "fold", lambda state, horizon: state)]
