"""Applies run-time changes to a topology, as a pure function.

The result has the next epoch and lists the change's id. Changes that are made together are
validated as a whole. Rebalancing and a change of a keyspace's n, r or w never run at the same time.
An invalid change raises an error with a message for the operator.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, assert_never

from kvnode.core.constants import CHANGES_KNOWN, DROPPED_MAX, KEYSPACE_NAME_BYTES_MAX, KEYSPACES_MAX
from kvnode.core.ring.errors import InvalidChange as InvalidChange
from kvnode.core.ring.errors import UnknownName as UnknownName
from kvnode.core.ring.keyspaces.list_length import with_keyspaces, with_vacancies_last
from kvnode.core.ring.keyspaces.region_settings import (
    SettingFault,
    fixed_numbers,
    keyspace_fault,
    numbers_fault,
)
from kvnode.core.ring.keyspaces.replication_change import altered, cancelled
from kvnode.core.ring.member_status import Unproven
from kvnode.core.ring.membership import AddNode as AddNode
from kvnode.core.ring.membership import MemberChange, MembershipEditor
from kvnode.core.ring.membership import NameVoter as NameVoter
from kvnode.core.ring.membership import Recover as Recover
from kvnode.core.ring.membership import Regroup as Regroup
from kvnode.core.ring.membership import RemoveNode as RemoveNode
from kvnode.core.ring.membership import ReplaceNode as ReplaceNode
from kvnode.core.ring.membership import SetNode as SetNode
from kvnode.core.ring.membership import SteerTransfers as SteerTransfers
from kvnode.core.ring.membership import TransferAction as TransferAction
from kvnode.core.ring.preference_lists import terms_after
from kvnode.core.ring.region_layout import changing_region
from kvnode.core.ring.regions.requests import AddRegion as AddRegion
from kvnode.core.ring.regions.requests import (
    RegionChange,
    check_new_nodes,
    check_regions_joined,
    reverted,
    with_region,
    without_region,
)
from kvnode.core.ring.regions.requests import RemoveRegion as RemoveRegion
from kvnode.core.ring.targets import with_targets
from kvnode.core.ring.topology import (
    AppliedChange,
    DroppedKeyspace,
    Keyspace,
    MemberState,
    ReplicationSettings,
    Topology,
    TransferStage,
)
from kvnode.core.ring.user_changes import AlterUser as AlterUser
from kvnode.core.ring.user_changes import CreateUser as CreateUser
from kvnode.core.ring.user_changes import RemoveUser as RemoveUser
from kvnode.core.ring.user_changes import UserChange, with_user
from kvproto.formats.reasons import Reason
from kvproto.policy.notification_flags import EXPIRIES_FEED_S, announces_expiries
from kvproto.text.formatting import listed

DEFAULT_KEYSPACE = "default"
FLUSH_ID_PREFIX = b"flush of keyspaces "
"""Begins the id of every flush. It is longer than the id of a change that a client requests."""


class CreateKeyspace(NamedTuple):
    """Creates a keyspace. Settings that are not given have their defaults."""

    name: str
    settings: Mapping[str, Any]
    """The settings, by the field names of Keyspace."""


class AlterKeyspace(NamedTuple):
    """Changes these settings of a keyspace and keeps the others."""

    name: str
    settings: Mapping[str, Any]


class DropKeyspace(NamedTuple):
    """Deletes a keyspace and all its data."""

    name: str


class FlushKeyspaces(NamedTuple):
    """Deletes all data of those of these keyspaces that exist, and keeps their settings."""

    names: tuple[str, ...]


class EnableConditionalWrites(NamedTuple):
    """Records that every member supports conditional writes."""


KeyspaceChange = CreateKeyspace | AlterKeyspace | DropKeyspace | FlushKeyspaces
Change = KeyspaceChange | MemberChange | RegionChange | UserChange | EnableConditionalWrites


def changed(
    topology: Topology,
    changes: Sequence[Change],
    change_id: bytes,
    *,
    epoch: int | None = None,
    unproven: Unproven | None = None,
) -> Topology:
    """Return the next topology, with all these changes applied.

    A recovery passes the result's `epoch`, which is otherwise the next one. The replicas in
    `unproven` do not count as copies of a lost member's writes.

    Raises:
        InvalidChange: A change cannot be applied.
    """
    epoch = topology.epoch + 1 if epoch is None else epoch
    following, member_changes = topology, []
    for change in changes:
        if isinstance(change, MemberChange):
            member_changes.append(change)
        elif isinstance(change, AddRegion):
            following = with_region(following, change)
        elif isinstance(change, RemoveRegion):
            following = without_region(following, change, epoch)
        elif isinstance(change, UserChange):
            users = with_user(following.users, change, epoch)
            following = replace(following, users=users)
        elif isinstance(change, EnableConditionalWrites):
            following = replace(following, has_conditional_writes=True)
        else:
            following = _apply_keyspace_change(following, change, epoch)
    if any(
        each.stage is TransferStage.FILLING and each.since == epoch for each in following.altering
    ):
        _check_not_rebalancing(topology, member_changes)
    added = next((change for change in changes if isinstance(change, AddRegion)), None)
    if member_changes:
        membership = MembershipEditor(following, unproven=unproven)
        following = _with_members(
            following, membership, member_changes, epoch, adds_region=bool(added)
        )
    if added:
        check_new_nodes(topology, following, added)
    for keyspace in following.keyspaces:
        if keyspace is not topology.keyspace(keyspace.name):
            _refuse(keyspace_fault(keyspace, following.regions))
    moving = {transfer.partition: transfer for transfer in following.transfers}
    lists = following.owner_numbers
    return replace(
        following,
        epoch=epoch,
        made=_most_recent([*topology.made, AppliedChange(change_id, epoch)]),
        terms=terms_after(topology, following.terms, lists, moving, epoch),
    )


def _with_members(
    topology: Topology,
    membership: MembershipEditor,
    changes: Sequence[MemberChange],
    epoch: int,
    *,
    adds_region: bool,
) -> Topology:
    for change in changes:
        membership.make(change)
    membership.check_addresses()
    is_altering = topology.altering or changing_region(topology)
    if adds_region or (is_altering and _is_steering(changes)):
        membership.needs_reassignment = False
    if (membership.needs_reassignment or membership.successors) and not membership.lost:
        check_regions_joined(topology, "move replicas")
    topology = _reconcile_with_keyspace_change(topology, membership, epoch)
    if membership.is_cancelled:
        topology = reverted(topology)
    return with_targets(topology, membership, epoch)


def lists_changes_after(topology: Topology, epoch: int) -> bool:
    """Return whether a topology still lists every operator's change that has followed an epoch."""
    return len(topology.made) < CHANGES_KNOWN or topology.made[0].epoch <= epoch + 1


def _most_recent(made: list[AppliedChange]) -> tuple[AppliedChange, ...]:
    """Return the applied changes that the topology keeps listing.

    Flushes get only half of the list. They can follow each other within milliseconds, and would
    otherwise displace an operator's change before its retry arrives.
    """
    flushes = [each for each in made if each.id.startswith(FLUSH_ID_PREFIX)]
    if len(flushes) > CHANGES_KNOWN // 2:
        made.remove(flushes[0])
    return tuple(made[-CHANGES_KNOWN:])


def _check_not_rebalancing(topology: Topology, member_changes: Sequence[MemberChange]) -> None:
    """Check that no rebalancing is in progress when a keyspace's n, r or w starts to change.

    Raises:
        InvalidChange: Replicas are moving or members are changing.
    """
    all_joined = all(member.state is MemberState.JOINED for member in topology.members)
    if member_changes or topology.transfers or topology.goals or not all_joined:
        raise InvalidChange(
            "cannot change n, r or w during rebalancing: wait until that is done, or "
            "cancel it (kvnode transfers)",
            Reason.CHANGE_IN_PROGRESS,
        )


def _is_steering(changes: Sequence[Change]) -> bool:
    return all(isinstance(change, SteerTransfers) for change in changes)


def _reconcile_with_keyspace_change(
    topology: Topology, membership: MembershipEditor, epoch: int
) -> Topology:
    """Return the topology to which membership changes are applied while a keyspace may be changing
    its n, r or w. That change is cancelled if a member is lost or transfers are cancelled.

    Raises:
        InvalidChange: The changes would move data while a keyspace's n, r or w is changing.
    """
    if not topology.altering:
        return topology
    # Cancel the keyspace change also if a member is lost, because it could wait for that member
    # forever.
    if membership.is_cancelled or membership.lost:
        return cancelled(topology, epoch)
    if membership.needs_reassignment or membership.successors:
        text = _describe_change(topology.altering[0])
        raise InvalidChange(
            f"{text}: wait until that is done, or cancel it (kvnode transfers)",
            Reason.CHANGE_IN_PROGRESS,
        )
    return topology


def _apply_keyspace_change(topology: Topology, change: KeyspaceChange, epoch: int) -> Topology:
    match change:
        case CreateKeyspace(name, settings):
            return _create(topology, name, settings, epoch)
        case AlterKeyspace(name, settings):
            return _altered(topology, _require_keyspace(topology, name), settings, epoch)
        case DropKeyspace(name):
            return _drop(topology, _require_keyspace(topology, name), epoch)
        case FlushKeyspaces(names):
            return _flush(topology, names, epoch)
        case _:
            assert_never(change)


def _create(topology: Topology, name: str, settings: Mapping[str, Any], epoch: int) -> Topology:
    if topology.keyspace(name) is not None:
        # Clients recognize this text, for `exist_ok`.
        raise InvalidChange(f"keyspace {name} already exists", Reason.KEYSPACE_EXISTS)
    if not (name.isprintable() and 1 <= len(name.encode()) <= KEYSPACE_NAME_BYTES_MAX):
        most = KEYSPACE_NAME_BYTES_MAX
        raise InvalidChange(f"a keyspace's name must be printable text of 1 to {most} bytes")
    if len(topology.keyspaces) >= KEYSPACES_MAX:
        raise InvalidChange(f"a cluster has at most {KEYSPACES_MAX:,} keyspaces")
    check_regions_joined(topology, f"create keyspace {name}")
    _refuse(numbers_fault(name, settings, topology.regions))
    settings = {**settings, **fixed_numbers(topology.regions)}
    nodes = sum(member.owns for member in topology.members)
    n = settings.get("n", min(3, nodes))
    _check_replication_factor(topology, name, n, nodes)
    numbers = {"n": n, "r": n // 2 + 1, "w": n // 2 + 1}
    epochs = {"generation": epoch, "feed_since": epoch if settings.get("feed_s") else 0}
    keyspace = _new_keyspace(name, numbers | dict(settings) | epochs)
    return with_keyspaces(topology, (*topology.keyspaces, keyspace))


def _altered(
    topology: Topology, keyspace: Keyspace, settings: Mapping[str, Any], epoch: int
) -> Topology:
    numbers = {name: settings[name] for name in ReplicationSettings._fields if name in settings}
    _refuse(numbers_fault(keyspace.name, numbers, topology.regions))
    if settings.get("home", keyspace.home) != keyspace.home:
        check_regions_joined(topology, f"change the home of keyspace {keyspace.name}")
    is_new = keyspace.generation == epoch and not keyspace.flushed
    if is_new or not (topology.is_multi_region or keyspace.other):
        # The level needs no stages, because no read can miss an earlier write.
        numbers.pop("consistency", None)
    others = {name: value for name, value in settings.items() if name not in numbers}
    now = Keyspace(**{**_fields(keyspace), **others})
    if not now.feed_s and announces_expiries(now.notify_keyspace_events):
        if "feed_s" in settings:
            raise InvalidChange(
                f"keyspace {now.name} needs its feed for Redis's `expired` notifications: "
                "first set notify_keyspace_events without the flags x and A"
            )
        now = replace(now, feed_s=EXPIRIES_FEED_S)
    if bool(now.feed_s) != bool(keyspace.feed_s):
        now = replace(now, feed_since=epoch if now.feed_s else 0)
    target = (
        keyspace.other
        if keyspace.other and keyspace.stage is TransferStage.FILLING
        else now.numbers
    )
    if any(value != getattr(target, name) for name, value in numbers.items()):
        if keyspace.other is not None:
            text = _describe_change(keyspace)
            raise InvalidChange(
                f"{text}: wait until that is done, or cancel it (kvnode transfers)",
                Reason.CHANGE_IN_PROGRESS,
            )
        check_regions_joined(topology, f"change the level of keyspace {keyspace.name}")
        now = altered(now, _target_settings(topology, now, numbers), epoch)
    kept = (now if each is keyspace else each for each in topology.keyspaces)
    closed = with_vacancies_last(topology) if numbers else topology
    if now.other is not None and keyspace.other is None:
        _check_replicas_remain(closed, keyspace, now.other.n)
    return with_keyspaces(closed, kept)


def _check_replicas_remain(topology: Topology, keyspace: Keyspace, n: int) -> None:
    """Check that lowering n would not drop an existing replica in favor of a vacant position.

    Raises:
        InvalidChange: A partition would be left with fewer replicas than it needs and has now.
    """
    for partition in range(topology.partitions):
        held = len(topology.current_replicas(partition, keyspace.n))
        if len(topology.current_replicas(partition, n)) < min(held, n):
            raise InvalidChange(
                f"keyspace {keyspace.name} would keep fewer than {n} replicas of some partitions, "
                "because a lost node's replicas are missing: wait until rebalancing has created "
                "them, and run `kvnode transfers --resume` if it was paused or cancelled"
            )


def _target_settings(
    topology: Topology, keyspace: Keyspace, numbers: Mapping[str, Any]
) -> ReplicationSettings:
    """Return a keyspace's new n, r, w and level.

    A value that `numbers` does not give stays unchanged. As an exception, if r and w were both
    majorities of the old n, they default to majorities of the new n.

    Raises:
        InvalidChange: The values are out of range or would silently weaken consistency.
    """
    old, n = keyspace.numbers, numbers.get("n", keyspace.n)
    nodes = sum(member.owns for member in topology.members)
    _check_replication_factor(
        topology, keyspace.name, n, max(nodes, old.n) if n <= old.n else nodes
    )
    usual = {"r": old.r, "w": old.w}
    if n != old.n and old.r == old.w == old.n // 2 + 1:
        usual = {"r": n // 2 + 1, "w": n // 2 + 1}
    now = old._replace(**{**usual, **numbers})
    _check_quorums(keyspace.name, now._asdict())
    is_named = {"r", "w"} <= numbers.keys()
    if n != old.n and not is_named and old.r + old.w > old.n and now.r + now.w <= n:
        raise InvalidChange(
            f"keyspace {keyspace.name}: with n = {n}, reads with r = {now.r} could miss "
            f"writes with w = {now.w}; give r and w as well"
        )
    return now


def _describe_change(keyspace: Keyspace) -> str:
    """Describe the change of a keyspace that is in progress."""
    assert keyspace.other is not None
    old, new = keyspace.numbers, keyspace.other
    if keyspace.stage is TransferStage.HANDING_OVER:
        old, new = new, old
    pairs = zip(ReplicationSettings._fields, old, new, strict=True)
    differences = listed(
        [f"{name} = {was} becomes {now}" for name, was, now in pairs if was != now]
    )
    return f"keyspace {keyspace.name} is being altered ({differences})"


def _drop(topology: Topology, keyspace: Keyspace, epoch: int) -> Topology:
    if keyspace.name == DEFAULT_KEYSPACE:
        raise InvalidChange(
            f"keyspace {DEFAULT_KEYSPACE} cannot be dropped; delete its keys instead"
        )
    kept = tuple(each for each in topology.keyspaces if each is not keyspace)
    gone = DroppedKeyspace(keyspace.stored, keyspace.copies, epoch, keyspace.flushed)
    remaining = with_keyspaces(topology, kept)
    return replace(remaining, dropped=(*topology.dropped, gone)[-DROPPED_MAX:])


def _flush(topology: Topology, names: Sequence[str], epoch: int) -> Topology:
    """Begin a new generation of keyspaces. Transfers and changes of n, r or w just continue."""
    if not any(map(topology.keyspace, names)):
        _require_keyspace(topology, names[0])
    keyspaces = tuple(
        replace(each, generation=epoch, flushed=True) if each.name in names else each
        for each in topology.keyspaces
    )
    return replace(topology, keyspaces=keyspaces)


def _require_keyspace(topology: Topology, name: str) -> Keyspace:
    found = topology.keyspace(name)
    if found is None:
        raise UnknownName(f"keyspace {name!r} does not exist")
    return found


def _fields(keyspace: Keyspace) -> dict[str, Any]:
    return {name: getattr(keyspace, name) for name in keyspace.__dataclass_fields__}


def _new_keyspace(name: str, settings: Mapping[str, Any]) -> Keyspace:
    """Return a new keyspace.

    Raises:
        InvalidChange: r or w is out of range.
    """
    _check_quorums(name, settings)
    return Keyspace(**{**settings, "name": name})


def _refuse(fault: SettingFault | None) -> None:
    if fault is not None:
        raise InvalidChange(fault.text)


def _check_replication_factor(topology: Topology, name: str, n: int, nodes: int) -> None:
    if 1 <= n <= nodes:
        return
    text = f"keyspace {name}: n must be between 1 and the number of nodes ({nodes}), not {n}"
    uncounted = [
        f"{member.id}, which {'has weight 0' if member.stays else 'is leaving'}"
        for member in topology.members
        if not member.owns
    ]
    if uncounted and n > nodes:
        text += f"; that does not count {', or '.join(uncounted)}"
    raise InvalidChange(text)


def _check_quorums(name: str, settings: Mapping[str, Any]) -> None:
    for quorum in ("r", "w"):
        if not 1 <= settings[quorum] <= settings["n"]:
            text = f"{quorum} must be between 1 and n ({settings['n']}), not {settings[quorum]}"
            raise InvalidChange(f"keyspace {name}: {text}")
