"""Mutants of the commits of transactions. tests/sim/bugs/histories/commits.py finds them."""

from __future__ import annotations

from kvnode.core.base import commits
from kvnode.core.ring.rights import Role
from kvnode.redis.commands import transactions
from kvnode.redis.execution.dispatch import find_command
from kvnode.redis.values import buffer
from kvnode.redis.values.buffer import WriteBuffer
from tests.sim.bugs.planted import everywhere, mutant


@mutant("a commit is split", breaks="14-commit-is-whole")
def _no_units():
    """Each write of a commit is queued, sent and applied by itself."""
    return everywhere(commits.units, lambda messages: [[each] for each in messages])


@mutant("a transaction writes as it goes", breaks="14-commit-is-whole")
def _no_buffer():
    """A transaction stores the writes of each step at once."""
    return [(WriteBuffer, "_is_full", lambda _: True)]


@mutant("a reader takes no latches", breaks="14-all-or-nothing")
def _unlatched_reader():
    """A transaction that only reads does not keep writers away."""
    queued_keys = transactions.queued_keys

    def unlatched(session, commands, watch):
        queued = yield from queued_keys(session, commands, watch)
        is_writer = any(Role.WRITE in find_command(each).roles for each in commands)
        return queued if is_writer or queued.has_script else queued._replace(latches={})

    return [(transactions, "queued_keys", unlatched)]


@mutant("a commit ignores its lost latch", breaks="14-drain-loses-nothing")
def _no_check_before():
    """A run stores its writes although another command may have used the keys since its reads."""
    return [(WriteBuffer, "_require_latches", lambda _: None)]


@mutant("a latch is not checked after the commit", breaks="14-no-lost-update")
def _no_check_after():
    """A run reports success although it has lost its latch before its writes were stored."""
    return [(buffer, "has_lost_latch", lambda _: False)]


@mutant("written keys unlatched", breaks="14-no-lost-update")
def _latches_only_watched_keys():
    """A watched transaction latches the keys that it watches, but not the others that it writes."""
    queued_keys = transactions.queued_keys

    def only_watched(session, commands, watch):
        return queued_keys(session, commands if watch is None else [], watch)

    return [(transactions, "queued_keys", only_watched)]
