"""A keyspace whose n, r or w change while it is used: for a while it has two sets of these numbers,
as a partition that moves has two rows.

    settled --altered--> filling --all compared--> handing over --no old read--> settled
       ^------cancelled-----'

    filling       reads go by the old numbers, a write has to satisfy both; ends once those have
                  been compared, in this stage, who may lack what the new numbers promise
    handing over  reads go by the new ones, a write has to satisfy both; ends once no read by the
                  old ones can succeed, and where copies go, once nobody who keeps one is in doubt

All partitions take each step together, so a keyspace has one set of numbers to tell clients, and
going back is one step. Where both sets are as good for every read and write, there are no stages.

Laws: whatever was acknowledged is seen by each read, by whichever numbers its coordinator goes;
a copy goes only once all who stay have what it has.
Tests: tests/unit/core/ring/keyspaces/test_replication_change.py. Left out: comparing
(kvnode.core.ring.keyspaces.comparisons), copies that are owned no more
(kvnode.core.keyspace_cleanup).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from kvnode.core.ring.keyspaces.list_length import with_keyspaces
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import terms_after
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY, Keyspace, ReplicationSettings, TransferStage


def altered(keyspace: Keyspace, now: ReplicationSettings, epoch: int) -> Keyspace:
    """Return a settled keyspace that is to have these numbers, from `epoch` on or by and by."""
    if _are_as_good(keyspace.numbers, now):
        return replace(keyspace, n=now.n, r=now.r, w=now.w, since=epoch)
    return replace(keyspace, other=now, stage=TransferStage.FILLING, since=epoch)


def cancelled(topology: Topology, epoch: int) -> Topology:
    """Return the topology with the old numbers wherever reads still go by them."""
    return with_keyspaces(
        topology,
        (
            _settled(each, epoch) if each.stage is TransferStage.FILLING else each
            for each in topology.keyspaces
        ),
    )


def step(topology: Topology, view: ClusterView) -> Topology | None:
    """Return the next epoch if any keyspace has done with its stage; None: none has."""
    epoch = topology.epoch + 1
    keyspaces = [
        each if each.stage is None or _is_held_up(topology, each, view) else _next(each, epoch)
        for each in topology.keyspaces
    ]
    if keyspaces == [*topology.keyspaces]:
        return None
    following = with_keyspaces(topology, keyspaces)
    moving = {transfer.partition: transfer for transfer in following.transfers}
    terms = terms_after(topology, topology.terms, following.owner_numbers, moving, epoch)
    return replace(following, epoch=epoch, terms=terms)


def unready(topology: Topology, keyspace: Keyspace, view: ClusterView) -> Counter[int]:
    """Return the owners whom a stage waits for until they have all that they are to have, and in
    how many partitions. Costs O(partitions)."""
    return Counter(
        number
        for partition, number in awaited(topology, keyspace)
        if not _is_ready(view, keyspace, partition, number)
    )


def awaited(topology: Topology, keyspace: Keyspace) -> Iterator[tuple[int, int]]:
    """Yield who must have all that it is to have before a stage ends: (partition, owner)."""
    assert keyspace.other is not None
    is_filling = keyspace.stage is TransferStage.FILLING
    old, new = keyspace.numbers, keyspace.other
    if not is_filling:
        old, new = new, old
    if is_filling:
        first = 0 if _may_lack_too_much(old, new) else old.n
    else:
        first = 0 if new.n < old.n else new.n  # the copies that go may be the last
    for partition, row in enumerate(topology.owner_numbers):
        for number in row[first : new.n]:
            if number != NOBODY:
                yield partition, number


def late(topology: Topology, keyspace: Keyspace, view: ClusterView) -> tuple[int, ...]:
    """Return owners that are too many in an older epoch: reads by the numbers that are handed over
    may still succeed."""
    if keyspace.stage is not TransferStage.HANDING_OVER or keyspace.other is None:
        return ()
    n, r, _ = keyspace.other
    behind = {
        member.number
        for member in topology.members
        if member.number not in view.standings
        or view.standings[member.number].epoch < keyspace.since
    }
    for row in topology.owner_numbers if behind else ():
        if len(found := [number for number in row[:n] if number in behind]) >= r:
            return tuple(sorted(found))
    return ()


def new_to(topology: Topology, number: int) -> Iterator[tuple[int, int]]:
    """Yield the partitions in which a member gets to own a keyspace that it did not own, beside
    others, and since which epoch: what it has seen there says nothing of that one."""
    for keyspace in topology.altering:
        if keyspace.stage is TransferStage.FILLING and keyspace.copies > keyspace.n:
            for partition, row in enumerate(topology.owner_numbers):
                if number in row[keyspace.n : keyspace.copies]:
                    yield partition, keyspace.since


def _are_as_good(old: ReplicationSettings, new: ReplicationSettings) -> bool:
    """Say whether it makes no difference who goes by which: each read meets each write by either,
    or none has to; and no owner may lack less than before."""
    if old.n != new.n or new.w > old.w:
        return False
    meets = old.r + new.w > new.n and new.r + old.w > new.n
    return meets or (old.r + old.w <= old.n and new.r + new.w <= new.n)


def _next(keyspace: Keyspace, epoch: int) -> Keyspace:
    if keyspace.stage is TransferStage.HANDING_OVER:
        return _settled(keyspace, epoch)
    assert keyspace.other is not None
    n, r, w = keyspace.other
    old, stage = keyspace.numbers, TransferStage.HANDING_OVER
    return replace(keyspace, n=n, r=r, w=w, other=old, stage=stage, since=epoch)


def _settled(keyspace: Keyspace, epoch: int) -> Keyspace:
    return replace(keyspace, other=None, stage=None, since=epoch)


def _is_held_up(topology: Topology, keyspace: Keyspace, view: ClusterView) -> bool:
    if keyspace.stage is TransferStage.FILLING and topology.is_paused:
        return True
    return bool(late(topology, keyspace, view) or unready(topology, keyspace, view))


def _may_lack_too_much(old: ReplicationSettings, new: ReplicationSettings) -> bool:
    """Say whether owners that stay have to be compared: each may lack what n - w could, and copies
    that go take theirs along."""
    lacking = old.n - old.w
    return new.n < old.n or new.n - new.w < lacking or new.r <= lacking


def _is_ready(view: ClusterView, keyspace: Keyspace, partition: int, number: int) -> bool:
    if not view.is_here(number):
        return False
    told = view.standings[number]
    return told.epoch >= keyspace.since and partition in told.proven
