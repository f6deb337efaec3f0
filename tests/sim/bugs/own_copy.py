"""Mutants of the conditions under which a command reads its node's own copy."""

from kvnode.core.base.leaf_match import ChangeLog
from kvnode.core.replica.hash_trees import HashTrees
from kvnode.core.requests.latches.requester import Latches
from kvnode.core.requests.quorum import own_results
from kvnode.core.requests.quorum.own_copy import OwnCopy
from kvnode.redis.state.session import Session
from kvnode.redis.typed import homes
from kvnode.redis.values import leases
from kvnode.runtime.clients.executor import Execution
from tests.sim.bugs.planted import mutant


def _keeping_matches(steps):
    """Return a version of a function of a session that leaves the session's matches as they are."""

    def keeping(session, *arguments):
        matches = dict(session.latches.matches)
        result = yield from steps(session, *arguments)
        session.latches.matches.update(matches)
        return result

    return keeping


@mutant("a different leaf matches", breaks="14-deleted-stays-deleted")
def _different_leaf():
    """A command reads its own copy whatever leaf its peer has sent."""
    return [(OwnCopy, "is_equal", lambda *_: True)]


@mutant("an unproven replica's leaf counts", breaks="14-own-copy-is-current")
def _unproven():
    """A replica offers its leaf although a quorum read would not count its response."""
    return [(OwnCopy, "_counts", lambda *_: True)]


@mutant("an unsynced record's leaf counts", breaks="14-own-copy-is-current")
def _unsynced():
    """A replica offers a leaf that includes a record which a power failure can still lose."""
    return [(OwnCopy, "_is_durable", lambda *_: True)]


@mutant("an invalid tree's leaf counts", breaks="14-own-copy-is-current")
def _invalid_tree():
    """A tree that is being rebuilt passes for an empty one."""
    leaf_at = HashTrees.leaf_at
    return [(HashTrees, "leaf_at", lambda *arguments: leaf_at(*arguments) or 0)]


@mutant("two replicas meet any r", breaks="14-own-copy-is-current")
def _any_r():
    """A match serves a read that needs more replicas than have been compared."""
    return [(OwnCopy, "_is_quorum", lambda *_: True)]


@mutant("a match outlasts a change", breaks="14-own-copy-is-current")
def _changed():
    """A command reads a record that has changed since the leaves were compared."""
    return [(ChangeLog, "has_changed", lambda *_: False)]


@mutant("a match outlasts a forwarded write", breaks="14-own-copy-is-current")
def _forwarded():
    """A command reads its own copy of a record that it has just written at other replicas."""
    return [(Execution, "_report", lambda self, *result: self._on_response(*result))]


@mutant("a match outlasts a call to the home", breaks="14-own-copy-is-current")
def _home():
    """A command reads its own copy of a key that another node has just written for it."""
    call = _keeping_matches(homes._call)
    return [(homes, "_call", call), (OwnCopy, "invalidate", lambda *_: None)]


@mutant("a match outlasts a lease", breaks="14-own-copy-is-current")
def _lease():
    """A command reads a copy that was compared before the previous holder of its lease ended."""
    return [(leases, "acquire", _keeping_matches(leases.acquire))]


@mutant("a match serves later commands", breaks="14-own-copy-is-current")
def _joined():
    """A shared call reads a copy that was compared before some of its commands began."""
    joined_by = Session.joined_by
    return [(Session, "joined_by", lambda self, attempts: joined_by(self, attempts[-1:]))]


@mutant("an early leaf counts", breaks="14-own-copy-is-current")
def _early_leaf():
    """A peer's leaf counts although the command has waited for its own node's latch since."""
    stop = Latches._stop_comparing
    return [(Latches, "_stop_comparing", lambda self, hold: hold in self.holds or stop(self, hold))]


@mutant("one replica decides a conflict", breaks="14-own-copy-is-current")
def _siblings():
    """A command resolves siblings by the votes that its own replica knows."""
    return [(own_results, "has_siblings", lambda _: False)]
