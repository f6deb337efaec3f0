"""Mutants of the rules that keep requests away from a node that half works."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.membership.liveness.disk_stall import DiskStall
from tests.sim.bugs.planted import Place, mutant


def _overlooking(**idle: int) -> Sequence[Place]:
    poll = DiskStall.poll
    return [(DiskStall, "poll", lambda self, now, **since: poll(self, now, **since | idle))]


@mutant("a hanging sync is overlooked", breaks="liveness-core-serves")
def _syncs() -> Sequence[Place]:
    """A node whose sync never ends does not step aside."""
    return _overlooking(sync_since=0)


@mutant("a hanging read is overlooked", breaks="liveness-core-serves")
def _reads() -> Sequence[Place]:
    """A node whose disk read never ends does not step aside."""
    return _overlooking(read_since=0)
