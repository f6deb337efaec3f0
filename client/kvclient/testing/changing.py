"""Changes a running test cluster: adds, removes, replaces and reweights nodes, and alters a
keyspace.

Each scheduled change is requested and awaited, and later undone in the same way. Faults continue in
the meantime, because the purpose is to kill or cut off nodes during rebalancing.

Invariants:
- A joining node starts with no data, even if it was a member before.
- A node that has left exits by itself.
- At the end, the cluster has the same number of nodes, weights and keyspaces as at the start.
- A change waits for nodes that are down.
- Changes to the same node run one after the other, and at most two changes run at once, however
  slow the machine is.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any, Protocol

from kvclient import ChangeResult, Topology
from kvclient._admin.plans import changes_of
from kvclient._api.async_client import AsyncClient
from kvclient._routing.regions import ANY_REGION
from kvclient.errors import ChangeCancelled, InvalidRequest, KVError, UnknownKeyspace
from kvclient.testing.files import KitError
from kvclient.testing.nemesis import Event
from kvclient.testing.process import NodeProcess
from kvclient.testing.schedule import NEWCOMERS, Fault
from kvproto.formats.reasons import Reason
from kvproto.text.change_syntax import AND, parted

CHANGE_S = 180.0
PASSING = "passing"
"""The name of the temporary keyspace that is repeatedly created and dropped."""
_PASSING_KEYS = 50
_ANSWER_S = 5.0
_POLL_S = 0.5
"""Seconds between polls of the rebalancing status. Each poll costs a node some CPU time."""
_TEMPORARY_REFUSALS = Reason.NODE_NOT_RUNNING, Reason.CHANGE_IN_PROGRESS
"""The reasons which mean that a change should be retried later: a joining node is
still starting or was killed, or rebalancing and a change of replication factor are blocking each
other.
"""
_FEWER, _USUAL = (2, 1, 2), (3, 2, 2)
"""The two settings of (n, r, w) between which the temporary keyspace alternates."""

WORDS: Mapping[str, tuple[str, str]] = {
    "add": ("add {0}", "remove {0}"),
    "remove": ("remove {0}", "add {0}"),
    "replace": ("replace {0} {1}", "replace {1} {0}"),
    "weigh": ("set {0} --weight 2", "set {0} --weight 1"),
}
"""For each kind of change, the command that makes it and the command that undoes it."""


class Changeable(Protocol):
    """The part of `Cluster` that a `Changer` uses."""

    async def async_change(self, wanted: str) -> None:
        """Apply the membership change `wanted`, and wait until it is complete."""

    def async_client(self, **options: Any) -> AsyncClient:
        """Return an `AsyncClient` for the cluster, created with `options`."""


class Changer:
    """Applies the topology changes of a schedule, and undoes them."""

    def __init__(
        self, cluster: Changeable, changes: Sequence[Fault], on_event: Callable[[Event], None]
    ) -> None:
        """Prepare the changes without starting them.

        Args:
            cluster: The cluster to change.
            changes: The scheduled changes.
            on_event: Called in the event loop of `run` when a change begins or has been undone.
        """
        self._cluster = cluster
        self._changes = changes
        self._on_event = on_event
        self._is_over = asyncio.Event()
        self._active = 0
        self._slots = asyncio.Semaphore(NEWCOMERS)
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def is_busy(self) -> bool:
        """Whether a change has begun and has not been undone yet."""
        return self._active > 0

    def finish(self) -> None:
        """Make `run` undo the current changes, skip the remaining ones, and return."""
        self._is_over.set()

    async def run(self) -> None:
        """Apply the schedule, with its times counted from now.

        Raises:
            ExceptionGroup: Contains a KitError for each change that failed or timed out.
        """
        origin = asyncio.get_running_loop().time()
        async with asyncio.TaskGroup() as tasks:
            for change in self._changes:
                tasks.create_task(self._apply_and_undo(change, origin))

    async def _apply_and_undo(self, change: Fault, origin: float) -> None:
        await self._wait_until(origin + change.at_s)
        async with AsyncExitStack() as held:
            for name in sorted(change.nodes or (PASSING,)):  # sorted, to avoid a deadlock
                await held.enter_async_context(self._locks[name])
            # Take a concurrency slot last, so that a change does not hold one while it waits for a
            # node's lock.
            await held.enter_async_context(self._slots)
            if self._is_over.is_set():
                return
            self._active += 1
            self._on_event(Event("begun", change))
            await self._apply(change, is_undone=False)
            await self._wait_until(origin + change.end_s)
            await self._apply(change, is_undone=True)
            self._active -= 1
            self._on_event(Event("ended", change))

    async def _apply(self, change: Fault, *, is_undone: bool) -> None:
        if change.kind in WORDS:
            await self._cluster.async_change(WORDS[change.kind][is_undone].format(*change.nodes))
            return
        try:
            async with self._cluster.async_client(timeout=CHANGE_S) as client:
                await (_drop_keyspace if is_undone else _make_keyspace)(client)
        except KVError as error:
            raise KitError(f"{change}: {error}") from error

    async def _wait_until(self, at: float) -> None:
        """Sleep until the given time, or until `finish` is called."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(at):
                await self._is_over.wait()


async def _make_keyspace(client: AsyncClient) -> None:
    """Create the temporary keyspace, fill it, and alter its settings."""
    await client.create_keyspace(PASSING, sloppy=False)
    space = client.keyspace(PASSING)
    if old := await space.get("0"):
        raise KitError(f"a recreated keyspace returned {old!r}, a value from the dropped keyspace")
    for number in range(_PASSING_KEYS):
        await space.put(str(number), str(number).encode())
    await client.alter_keyspace(PASSING, resolve="siblings")
    await _alter(client, _FEWER)


async def _drop_keyspace(client: AsyncClient) -> None:
    """Check that the temporary keyspace still has all its keys, and drop it."""
    await _alter(client, _USUAL)
    space = client.keyspace(PASSING)
    for number in range(_PASSING_KEYS):
        if await space.get(str(number)) != str(number).encode():
            raise KitError(f"keyspace {PASSING} has lost key {number}")
    await client.drop_keyspace(PASSING)


async def _alter(client: AsyncClient, numbers: tuple[int, int, int]) -> None:
    """Set the temporary keyspace's n, r and w, retrying while rebalancing is in progress."""
    n, r, w = numbers
    for _ in range(int(CHANGE_S / _POLL_S)):
        try:
            await client.alter_keyspace(PASSING, n=n, r=r, w=w)
        except InvalidRequest as error:
            if not _is_temporary(error):
                raise
        else:
            return
        await asyncio.sleep(_POLL_S)
    raise KitError(
        f"cannot set the replication factor of keyspace {PASSING!r} to {n}: rebalancing did not "
        "finish in time"
    )


def _is_temporary(error: KVError) -> bool:
    return error.reason in _TEMPORARY_REFUSALS


# ---- adding, removing and replacing nodes ----


async def change(
    nodes: Mapping[str, NodeProcess], watch: Callable[[int], None], wanted: str, timeout_s: float
) -> Topology:
    """Change a cluster's membership, and wait until the change is complete.

    Args:
        nodes: All current and potential nodes, by id.
        watch: Called with the pid of each node that is started.
        wanted: The change, as for `AsyncClient.change` but without addresses.
        timeout_s: The timeout for the whole change.

    Returns:
        The topology after the change.

    Raises:
        KitError: The change is invalid, was cancelled or timed out, or a joining node crashed.
    """
    words, joining, leaving = _read(wanted, nodes)
    seeds = [node.files.address for node in nodes.values() if node.pid is not None]
    for node in leaving:
        node.standing = "leaving"
    for node in joining:  # in a thread, so that disk and process I/O do not block the loop
        await asyncio.to_thread(watch, await asyncio.to_thread(node.welcome))
    try:
        async with asyncio.timeout(timeout_s), AsyncExitStack() as stack:
            # No `async with`: the client connects on first use, and again after a timeout.
            client = AsyncClient(seeds, session=False, timeout=_ANSWER_S, region=ANY_REGION)
            stack.push_async_callback(client.close)
            names = {node.files.id for node in joining}, {node.files.id for node in leaving}
            while not await _request_change(client, words, *names):
                await _pause(joining)
            for node in joining:
                node.standing = "inside"
            made = ChangeResult(client.topology.epoch, changes=tuple(changes_of((words,))))
            # A node that has joined or left does not wait for the moves of a concurrent change.
            while not (
                await _is_in_effect(client, made)
                or ((joining or leaving) and await _is_done(client, *names))
            ):
                await _pause(joining)
            for node in leaving:
                await asyncio.to_thread(node.see_off)
            while any(node.pid is not None for node in leaving):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
            return client.topology
    except TimeoutError as error:
        raise KitError(f"the change did not finish within {timeout_s:.0f} s: {wanted}") from error


def _read(
    wanted: str, nodes: Mapping[str, NodeProcess]
) -> tuple[str, list[NodeProcess], list[NodeProcess]]:
    """Return the command with addresses inserted, the joining nodes and the leaving nodes."""
    parts, joining, leaving = parted(wanted.split()), list[NodeProcess](), list[NodeProcess]()
    try:
        for part in parts:
            if part[0] in {"remove", "replace"}:
                leaving.append(nodes[part[1]])
            if part[0] in {"add", "replace"}:
                at = 1 if part[0] == "add" else 2
                joining.append(nodes[part[at]])
                part.insert(at + 1, joining[-1].files.address)
    except LookupError as error:
        known = ", ".join(nodes)
        raise KitError(
            f"{wanted!r} must name a node out of {known}; Cluster(newcomers=...) provides more "
            "nodes"
        ) from error
    return f" {AND} ".join(" ".join(part) for part in parts), joining, leaving


async def _pause(joining: Sequence[NodeProcess]) -> None:
    """Wait for one poll interval, or raise KitError if a joining node has crashed."""
    for node in joining:
        node.refuse_crash()
    await asyncio.sleep(_POLL_S)


async def _request_change(
    client: AsyncClient, words: str, joining: set[str], leaving: set[str]
) -> bool:
    """Request a change, and return whether it was accepted. Raise KitError if it never can be."""
    try:
        await client.change(words)
    except KVError as error:
        if (joining or leaving) and await _is_begun(client, joining, leaving):
            return True  # an earlier attempt with an uncertain outcome was applied
        if isinstance(error, InvalidRequest | UnknownKeyspace) and not _is_temporary(error):
            raise KitError(f"{words}: {error}") from error
        return False
    return True


async def _is_begun(client: AsyncClient, joining: set[str], leaving: set[str]) -> bool:
    with suppress(KVError):
        moving = await client.transfers()
        members = {member.id for member in client.topology.members}
        return joining <= members and not leaving & (members - {*moving.leaving})
    return False


async def _is_done(client: AsyncClient, joining: set[str], leaving: set[str]) -> bool:
    """Return whether the nodes have joined and left, while other data is still moving."""
    with suppress(KVError):
        moving = await client.transfers()
        members = {member.id for member in client.topology.members}
        is_placed = joining <= members - {*moving.joining} and not leaving & members
        return is_placed and not moving.is_over
    return False


async def _is_in_effect(client: AsyncClient, made: ChangeResult) -> bool:
    """Return whether a change is complete now. Raise KitError if it was cancelled."""
    if all(change.HasField("transfers") for change in made.changes):
        return True
    try:
        if not (await client.transfers()).is_over:
            return False
        await client.wait_changed(made, timeout=_ANSWER_S)
    except ChangeCancelled as error:
        raise KitError(str(error)) from error
    except KVError:
        return False
    return True


async def wait_settled(client: AsyncClient, timeout_s: float) -> bool:
    """Wait until rebalancing has finished.

    Args:
        client: A client of the cluster.
        timeout_s: The maximum time to wait.

    Returns:
        False if the timeout passed first.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while True:
                with suppress(KVError):
                    if (await client.transfers()).is_over:
                        return True
                await asyncio.sleep(_POLL_S)
    return False
