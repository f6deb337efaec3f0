"""Changes of a cluster while it serves: nodes that come and go, and a keyspace that does, and has
fewer copies for a while.

    begun: asked for, and waited for --> ended: the contrary asked for, and waited for

Laws: who joins starts empty, whoever it was before; who has left ends by itself; at the end there
are as many nodes as before, of the same weight, and the same keyspaces. A change waits for nodes
that are away; two that concern the same node come one after the other, and no more than two go on
at once, however slow the machine is. Faults go on meanwhile: a node that is killed or cut off while
copies move is what this is for.
Tests: tests/unit/client/test_testing_changing.py, tests/cluster/test_growing.py.
Left out: choosing (kvclient/testing/schedule.py).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any, Protocol

from kvclient._api.async_client import AsyncClient
from kvclient.errors import InvalidRequest, KVError, UnknownKeyspace
from kvclient.testing.files import KitError
from kvclient.testing.nemesis import Event
from kvclient.testing.process import NodeProcess
from kvclient.testing.schedule import NEWCOMERS, Fault
from kvproto.change_syntax import AND, parted

CHANGE_S = 180.0
PASSING = "passing"
"""The keyspace that comes and goes. It is another one each time, of the same name."""
_PASSING_KEYS = 50
_ANSWER_S = 5.0
_POLL_S = 0.5
"""Whoever asks what moves costs a node some of its time."""
_NOT_YET = "does not answer", "that is done"
"""What is said of a newcomer that is starting, or was killed; and where copies move between nodes
while a keyspace is to have others, or the reverse: one waits for the other."""
_FEWER, _USUAL = (2, 1, 2), (3, 2, 2)
"""A keyspace's n, r and w."""

WORDS: Mapping[str, tuple[str, str]] = {
    "add": ("add {0}", "remove {0}"),
    "remove": ("remove {0}", "add {0}"),
    "replace": ("replace {0} {1}", "replace {1} {0}"),
    "weigh": ("set {0} --weight 2", "set {0} --weight 1"),
}
"""What each kind asks for, and what undoes it."""


class Changeable(Protocol):
    """A cluster, as far as it is changed."""

    async def async_change(self, wanted: str) -> None:
        """Have nodes come and go; return when they have."""

    def async_client(self, **options: Any) -> AsyncClient:
        """Return a client."""


class Changer:
    """Carries out the changes of a schedule."""

    def __init__(
        self, cluster: Changeable, changes: Sequence[Fault], on_event: Callable[[Event], None]
    ) -> None:
        """Do nothing yet. `on_event` is called in the event loop of `run`."""
        self._cluster = cluster
        self._changes = changes
        self._on_event = on_event
        self._is_over = asyncio.Event()
        self._under_way = 0
        self._room = asyncio.Semaphore(NEWCOMERS)
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def is_busy(self) -> bool:
        """Whether something has begun, and has not been undone."""
        return self._under_way > 0

    def finish(self) -> None:
        """Have `run` undo what has begun, begin nothing more, and return."""
        self._is_over.set()

    async def run(self) -> None:
        """Carry out the schedule from now on. Raises: KitError."""
        origin = asyncio.get_running_loop().time()
        async with asyncio.TaskGroup() as tasks:
            for change in self._changes:
                tasks.create_task(self._carry_out(change, origin))

    async def _carry_out(self, change: Fault, origin: float) -> None:
        await self._wait_until(origin + change.at_s)
        async with AsyncExitStack() as held:
            for name in sorted(change.nodes or (PASSING,)):  # in order, or two wait for each other
                await held.enter_async_context(self._locks[name])
            await held.enter_async_context(self._room)  # last: who waits for a node takes none
            if self._is_over.is_set():
                return
            self._under_way += 1
            self._on_event(Event("begun", change))
            await self._make(change, is_undone=False)
            await self._wait_until(origin + change.end_s)
            await self._make(change, is_undone=True)
            self._under_way -= 1
            self._on_event(Event("ended", change))

    async def _make(self, change: Fault, *, is_undone: bool) -> None:
        if change.kind in WORDS:
            await self._cluster.async_change(WORDS[change.kind][is_undone].format(*change.nodes))
            return
        try:
            async with self._cluster.async_client(timeout=CHANGE_S) as client:
                await (_drop_keyspace if is_undone else _make_keyspace)(client)
        except KVError as error:
            raise KitError(f"{change}: {error}") from error

    async def _wait_until(self, at: float) -> None:
        """Return at a moment, or as soon as it is over."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(at):
                await self._is_over.wait()


async def _make_keyspace(client: AsyncClient) -> None:
    """Make a keyspace, use it, and alter it."""
    await client.create_keyspace(PASSING, sloppy=False)
    space = client.keyspace(PASSING)
    if old := await space.get("0"):
        raise KitError(f"a keyspace that was made anew has {old!r} of an earlier one")
    for number in range(_PASSING_KEYS):
        await space.put(str(number), str(number).encode())
    await client.alter_keyspace(PASSING, resolve="siblings")
    await _alter(client, _FEWER)


async def _drop_keyspace(client: AsyncClient) -> None:
    """Look whether all is in it, and drop it."""
    await _alter(client, _USUAL)
    space = client.keyspace(PASSING)
    for number in range(_PASSING_KEYS):
        if await space.get(str(number)) != str(number).encode():
            raise KitError(f"keyspace {PASSING} has lost key {number}")
    await client.drop_keyspace(PASSING)


async def _alter(client: AsyncClient, numbers: tuple[int, int, int]) -> None:
    """Have the keyspace get other numbers, as soon as no copies move between nodes."""
    n, r, w = numbers
    for _ in range(int(CHANGE_S / _POLL_S)):
        try:
            return await client.alter_keyspace(PASSING, n=n, r=r, w=w)
        except InvalidRequest as error:
            if not _may_be_later(error):
                raise
        await asyncio.sleep(_POLL_S)
    raise KitError(f"copies move all the time: keyspace {PASSING} could not get n = {n}")


def _may_be_later(error: KVError) -> bool:
    return any(words in str(error) for words in _NOT_YET)


# ---- members -----------------------------------------------------------------------------------


async def change(
    nodes: Mapping[str, NodeProcess], watch: Callable[[int], None], wanted: str, timeout_s: float
) -> None:
    """Have members of a cluster come and go; return when they have. Raises: KitError.

    Args:
        nodes: all that there are or may be, by name.
        watch: is told the pid of each that is started.
        wanted: as for `AsyncClient.change`, without addresses.
        timeout_s: for all of it.
    """
    words, comes, goes = _read(wanted, nodes)
    seeds = [node.files.address for node in nodes.values() if node.pid is not None]
    for node in goes:
        node.standing = "leaving"
    for node in comes:  # in a thread: whoever shares this loop would wait for disk and process
        await asyncio.to_thread(watch, await asyncio.to_thread(node.welcome))
    try:
        async with asyncio.timeout(timeout_s), AsyncExitStack() as stack:
            # Not entered: it connects as it is asked, and where nobody answers in time, anew.
            client = AsyncClient(seeds, session=False, timeout=_ANSWER_S)
            stack.push_async_callback(client.close)
            names = {node.files.id for node in comes}, {node.files.id for node in goes}
            while not await _is_agreed(client, words, *names):
                await _pause(comes)
            for node in comes:
                node.standing = "inside"
            while not await _is_done(client, *names):
                await _pause(comes)
            for node in goes:
                await asyncio.to_thread(node.see_off)
            while any(node.pid is not None for node in goes):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
    except TimeoutError as error:
        raise KitError(f"not done after {timeout_s:.0f} s: {wanted}") from error


def _read(
    wanted: str, nodes: Mapping[str, NodeProcess]
) -> tuple[str, list[NodeProcess], list[NodeProcess]]:
    """Return the words with addresses, who comes, and who goes."""
    parts, comes, goes = parted(wanted.split()), list[NodeProcess](), list[NodeProcess]()
    try:
        for part in parts:
            if part[0] in {"remove", "replace"}:
                goes.append(nodes[part[1]])
            if part[0] in {"add", "replace"}:
                at = 1 if part[0] == "add" else 2
                comes.append(nodes[part[at]])
                part.insert(at + 1, comes[-1].files.address)
    except LookupError as error:
        known = ", ".join(nodes)
        raise KitError(f"{wanted!r} names no node of {known}: see `newcomers`") from error
    return f" {AND} ".join(" ".join(part) for part in parts), comes, goes


async def _pause(comes: Sequence[NodeProcess]) -> None:
    """Wait a moment. Raises: KitError, if a newcomer has crashed."""
    for node in comes:
        node.refuse_crash()
    await asyncio.sleep(_POLL_S)


async def _is_agreed(client: AsyncClient, words: str, comes: set[str], goes: set[str]) -> bool:
    """Ask for a change; return whether it is made. Raises: KitError, if it never can be."""
    try:
        await client.change(words)
    except KVError as error:
        if (comes or goes) and await _is_begun(client, comes, goes):
            return True  # by an attempt of which nobody knew what became
        if isinstance(error, InvalidRequest | UnknownKeyspace) and not _may_be_later(error):
            raise KitError(f"{words}: {error}") from error
        return False
    return True


async def _is_begun(client: AsyncClient, comes: set[str], goes: set[str]) -> bool:
    with suppress(KVError):
        moving = await client.transfers()
        members = {member.id for member in client.topology.members}
        return comes <= members and not goes & (members - {*moving.leaving})
    return False


async def _is_done(client: AsyncClient, comes: set[str], goes: set[str]) -> bool:
    with suppress(KVError):
        moving = await client.transfers()
        members = {member.id for member in client.topology.members}
        return comes <= members - {*moving.joining} and not goes & members
    return False


async def wait_settled(client: AsyncClient, timeout_s: float) -> bool:
    """Wait until no copy moves any more; return whether that came."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while True:
                with suppress(KVError):
                    if (await client.transfers()).is_over:
                        return True
                await asyncio.sleep(_POLL_S)
    return False
