"""Changes a keyspace's n, r, w or consistency level while it is in use.

For a while the keyspace has both sets of values, and every write must satisfy both. There are two
stages:

1. FILLING: reads use the old values. The stage ends when every owner that may lack writes has been
   compared with its peers. Until then the change can be cancelled.
2. HANDING_OVER: reads use the new values. The stage ends when no read with the old values can
   succeed and, if replicas are to be removed, all remaining owners are proven.

All partitions change stage together, so clients see one set of values. A change that makes no
difference to any read or write takes effect at once.

Every read sees all acknowledged writes, whichever values its coordinator uses.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from kvnode.core.ring.counting import late_in_a_region
from kvnode.core.ring.keyspaces.list_length import with_keyspaces
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import terms_after
from kvnode.core.ring.region_layout import changing_region
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, Keyspace, ReplicationSettings, TransferStage


def altered(keyspace: Keyspace, now: ReplicationSettings, epoch: int) -> Keyspace:
    """Return the keyspace with a new n, r and w.

    The values take effect at once if that is safe. Otherwise they start in the FILLING stage, in
    which the replicas catch up while reads still use the old values.
    """
    if _can_switch_at_once(keyspace.numbers, now):
        return replace(keyspace, n=now.n, r=now.r, w=now.w, since=epoch)
    return replace(keyspace, other=now, stage=TransferStage.FILLING, since=epoch)


def cancelled(topology: Topology, epoch: int) -> Topology:
    """Return the topology with every change of n, r or w cancelled that reads do not use yet."""
    keyspaces = [
        _completed(each, epoch) if each.stage is TransferStage.FILLING else each
        for each in topology.keyspaces
    ]
    if topology.is_multi_region:
        # The low w after a region's loss describes earlier writes, and must never apply alone.
        keyspaces = [replace(each, w=each.n // 2 + 1) for each in keyspaces]
    return with_keyspaces(topology, keyspaces)


def step(topology: Topology, view: ClusterView) -> Topology | None:
    """Return the next topology if any change of n, r or w can advance to its next stage, or else
    None.
    """
    epoch = topology.epoch + 1
    blocked = {each.name for each in topology.altering if _is_blocked(topology, each, view)}
    if blocked and changing_region(topology):
        return None  # All keyspaces gain or lose a region's replicas together.
    keyspaces = [
        each if each.stage is None or each.name in blocked else _next(each, epoch)
        for each in topology.keyspaces
    ]
    if keyspaces == [*topology.keyspaces]:
        return None
    following = with_keyspaces(topology, keyspaces)
    moving = {transfer.partition: transfer for transfer in following.transfers}
    terms = terms_after(topology, topology.terms, following.owner_numbers, moving, epoch)
    return replace(following, epoch=epoch, terms=terms)


def unready(topology: Topology, keyspace: Keyspace, view: ClusterView) -> Counter[int]:
    """Return the owners that a change of n, r or w is waiting for, each with the number of
    partitions on which it has not caught up yet.
    """
    return Counter(
        number
        for partition, number in awaited(topology, keyspace)
        if not _is_ready(view, keyspace, partition, number)
    )


def awaited(topology: Topology, keyspace: Keyspace) -> Iterator[tuple[int, int]]:
    """Yield each (partition, owner) pair that must have caught up before a change of the keyspace's
    n, r or w can advance to its next stage.
    """
    assert keyspace.other is not None
    is_filling = keyspace.stage is TransferStage.FILLING
    old, new = keyspace.numbers, keyspace.other
    if not is_filling:
        old, new = new, old
    if is_filling:
        first = 0 if _existing_owners_must_catch_up(old, new) else old.n
    else:
        # If n is lowered, wait for all remaining owners, because a replica that is about to be
        # removed may hold the only copy of a write.
        first = 0 if new.n < old.n else new.n
    for partition, owners in enumerate(topology.owner_numbers):
        for number in owners[first : new.n]:
            if number != VACANT:
                yield partition, number


def late(topology: Topology, keyspace: Keyspace, view: ClusterView) -> tuple[int, ...]:
    """Return owners on which a read with the keyspace's old n and r could still succeed, or ().

    These are at least r old owners of one partition that have not reported the epoch in which reads
    switched to the new values, or a majority of them in one region.
    """
    if keyspace.stage is not TransferStage.HANDING_OVER or keyspace.other is None:
        return ()
    n, r, _, _ = keyspace.other
    behind = {
        member.number
        for member in topology.members
        if member.number not in view.statuses or view.statuses[member.number].epoch < keyspace.since
    }
    for owners in topology.owner_numbers if behind else ():
        if len(found := [number for number in owners[:n] if number in behind]) >= r:
            return tuple(sorted(found))
        if local := late_in_a_region(topology, owners[:n], behind):
            return tuple(sorted(local))
    return ()


def new_to(topology: Topology, number: int) -> Iterator[tuple[int, int]]:
    """Yield (partition, epoch) for each partition in which a raised n makes this member a new
    replica of some keyspace.

    The member's node clock for such a partition says nothing about that keyspace's data.
    """
    for keyspace in topology.altering:
        if keyspace.stage is TransferStage.FILLING and keyspace.copies > keyspace.n:
            for partition, owners in enumerate(topology.owner_numbers):
                if number in owners[keyspace.n : keyspace.copies]:
                    yield partition, keyspace.since


def _can_switch_at_once(old: ReplicationSettings, new: ReplicationSettings) -> bool:
    """Return whether the new n, r and w can take effect at once, with some nodes still using the
    old.

    That requires the same n and level, and no larger w. Old read quorums must also overlap new
    write quorums and vice versa, unless r + w <= n holds under both settings anyway.
    """
    if old.n != new.n or new.w > old.w or old.consistency is not new.consistency:
        return False
    meets = old.r + new.w > new.n and new.r + old.w > new.n
    return meets or (old.r + old.w <= old.n and new.r + new.w <= new.n)


def _next(keyspace: Keyspace, epoch: int) -> Keyspace:
    if keyspace.stage is TransferStage.HANDING_OVER:
        return _completed(keyspace, epoch)
    assert keyspace.other is not None
    n, r, w, level = keyspace.other
    old, stage = keyspace.numbers, TransferStage.HANDING_OVER
    return replace(keyspace, n=n, r=r, w=w, consistency=level, other=old, stage=stage, since=epoch)


def _completed(keyspace: Keyspace, epoch: int) -> Keyspace:
    return replace(keyspace, other=None, stage=None, since=epoch)


def _is_blocked(topology: Topology, keyspace: Keyspace, view: ClusterView) -> bool:
    if keyspace.stage is TransferStage.FILLING and topology.is_paused:
        return True
    return bool(late(topology, keyspace, view) or unready(topology, keyspace, view))


def _existing_owners_must_catch_up(old: ReplicationSettings, new: ReplicationSettings) -> bool:
    """Return whether the existing owners must also catch up before a new n, r and w take effect.

    Each owner may lack writes that only w owners received, and w copies can be too few for the new
    quorums. The quorums of two different levels need not overlap at all.
    """
    if old.consistency is not new.consistency:
        return True
    lacking = old.n - old.w
    return new.n < old.n or new.n - new.w < lacking or new.r <= lacking


def _is_ready(view: ClusterView, keyspace: Keyspace, partition: int, number: int) -> bool:
    if not view.is_reporting(number):
        return False
    status = view.statuses[number]
    return status.epoch >= keyspace.since and partition in status.proven
