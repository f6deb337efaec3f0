"""Makes a plan's typed calls through the real client, and has their results checked.

An operation of the kind "calls" is a series of calls on one key, each after the one before. The
key's name gives its role and its type, as in "&owned.hash.3". On an owned key, a series also waits
for the series before it. tests/sim/checks/call_checks.py has the roles and their rules.

The call "evict M" stands for a caller that reads the key until it sees M, and then discards M.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from math import inf
from typing import Any

from kvclient._api.containers.async_hashes import AsyncRemoteHash
from kvclient._api.containers.async_lists import AsyncRemoteList
from kvclient._api.containers.async_sets import AsyncRemoteSet
from kvclient._api.containers.async_sorted_sets import AsyncRemoteSortedSet
from kvclient._calls.members import RAW
from kvclient.errors import KVError
from tests.sim.checks import call_checks
from tests.sim.checks.call_checks import MISSING, Call, KeyRules, QueueRules
from tests.sim.checks.excuses import Finding
from tests.sim.checks.story import Broken
from tests.sim.workloads.plan import Operation
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key
from tests.sim.world.typed_client import FIRST_NODE, TypedClient

KIND = "calls"
_HANDLES = {
    "hash": AsyncRemoteHash, "set": AsyncRemoteSet, "zset": AsyncRemoteSortedSet,
    "list": AsyncRemoteList,
}  # fmt: skip
_RULES = {
    "owned": call_checks.OwnedRules, "counter": call_checks.CounterRules, "queue": QueueRules,
    "rival": call_checks.RivalRules, "till": call_checks.TillRules, "log": call_checks.LogRules,
}  # fmt: skip
_POPS = {"list": "popleft", "set": "pop", "zset": "pop_min"}
_MOVED = b":moved"
"""Follows a list's key in the key to which its items are moved."""
_SECOND_US = 1_000_000
_READER = 90
"""The client that makes the last calls."""
_LOOKS, _LOOK_S = 6, 0.06
_WAIT_S = 0.5
_TURN_TIMEOUT_S = 15
"""For moves and the pops of sets and sorted sets, each of whose many steps a lossy link delays."""
_TTL_S = 3_600


class CallWorkloads:
    """Starts the typed calls of one run, and reports them to the checker."""

    def __init__(self, world: Cluster) -> None:
        self.keys: dict[str, KeyRules] = {}
        self._world = world
        self._clients: dict[int, TypedClient] = {}
        self._turns: dict[str, asyncio.Lock] = {}
        self._tasks: list[asyncio.Task[None]] = []

    def begin(self, item: Operation) -> None:
        """Begin a series of calls."""
        if item.key not in self.keys:
            self.keys[item.key] = _RULES[_role(item.key)]()
            if _role(item.key) == "owned":
                self._turns[item.key] = asyncio.Lock()
        self._tasks.append(self._client(item.client).start(self._run(item)))

    def are_over(self) -> bool:
        """Return whether every series has ended."""
        return all(each.done() for each in self._tasks)

    def outcomes(self) -> Counter[str]:
        """Return the number of calls by name and outcome."""
        calls = (call for rules in self.keys.values() for call in rules.calls)
        return Counter(f"{each.name}() {each.outcome}" for each in calls)

    def check_healed(self) -> None:
        """Read every key of a healed cluster, and drain the queues before and after their claims
        have become due.
        """
        self._finish()
        for key in self.keys:
            self._tasks.append(self._client(_READER).start(self._check_key(key)))
        self._finish()

    async def _check_key(self, key: str) -> None:
        if not isinstance(rules := self.keys[key], QueueRules):
            await self._call(_READER, key, "range" if _role(key) == "log" else "read")
            if _role(key) == "owned":
                await self._call(_READER, key, "exists")
            return
        label = key.split(".")[1]
        # A home that has not made a claim learns of it only when a pop passes it.
        for pause_s in (self._world.limits.pop_in_doubt_ms / 1_000 + 1, 1, 0):
            while await self._call(_READER, key, _POPS[label]) != MISSING:
                pass
            await asyncio.sleep(pause_s)
        self._require(key, rules.find_lost_job())
        moved = AsyncRemoteList(self._clients[_READER].commands, key.encode() + _MOVED, RAW)
        self._require(key, rules.check_destination([x.decode() for x in await moved.range()]))

    def _finish(self) -> None:
        for _ in range(120):
            if self.are_over():
                return
            self._world.run(_SECOND_US // 2)
        raise Broken("17-calls-succeed", f"seed {self._world.seed}: a call does not end")

    def _client(self, number: int) -> TypedClient:
        if number not in self._clients:
            self._clients[number] = TypedClient(self._world, number)
        return self._clients[number]

    async def _run(self, item: Operation) -> None:
        FIRST_NODE.set(item.at)
        async with self._turns.get(item.key) or nullcontext():
            for line in item.commands:
                if line.startswith("evict"):
                    await self._evict(item, line.split()[1])
                else:
                    await self._call(item.client, item.key, line)

    async def _evict(self, item: Operation, member: str) -> None:
        for _ in range(_LOOKS):
            if member in await self._call(item.client, item.key, "read"):
                await self._call(item.client, item.key, f"discard {member}")
                return
            await asyncio.sleep(_LOOK_S)

    async def _call(self, client: int, key: str, line: str) -> Any:
        world, rules = self._world, self.keys[key]
        handle = _HANDLES[key.split(".")[1]](self._clients[client].commands, key, RAW)
        rules.calls.append(call := Call(line.split(), client, world.now_us))
        try:
            call.result = await _CALLS[call.name](handle, *call.words[1:])
        except LookupError:
            call.result = MISSING
        except KVError as error:
            call.result = error
        call.ended_us = world.now_us
        world.trace("call", key, line, call.outcome)
        world.stories.note(self._name(key), world.now_us, "end", (str(call),))
        self._require(key, rules.check(call))
        return call.result

    def _name(self, key: str) -> Any:
        return storage_key(self._world.keyspace.name, key.encode())

    def _require(self, key: str, finding: Finding | None) -> None:
        if finding is not None:
            world, name = self._world, self._name(key)
            calls = "\n".join(map(str, self.keys[key].calls))
            story = world.stories.describe(name, world.owners(name))
            text = f"{finding.message}\ncalls:\n{calls}\nstory of {key}:\n{story}"
            raise Broken(finding.invariant, f"seed {world.seed}: {text}")


def _role(key: str) -> str:
    return key[1:].partition(".")[0]


def _value(handle: Any, number: str) -> bytes | int:
    return number.encode() if isinstance(handle, AsyncRemoteHash) else int(number)


async def _read(handle: Any) -> dict[str, int]:
    if isinstance(handle, AsyncRemoteSet):
        return {member.decode(): 1 async for member in handle}
    return {member.decode(): int(value) async for member, value in handle.items()}


async def _take(handle: Any, member: str) -> int:
    if not isinstance(handle, AsyncRemoteSet):
        return int(await handle.pop(member))
    await handle.remove(member)
    return 1


async def _move(handle: Any, wait_s: float = 0) -> str:
    return (await handle.move(handle.key + _MOVED, wait=wait_s, timeout=_TURN_TIMEOUT_S)).decode()


async def _pop(handle: Any) -> str:
    timeout_s = _TURN_TIMEOUT_S if isinstance(handle, AsyncRemoteSet) else None
    return (await handle.pop(timeout=timeout_s)).decode()


async def _pop_min(handle: Any, wait_s: float = 0) -> str:
    return (await handle.pop_min(wait=wait_s, timeout=_TURN_TIMEOUT_S))[0].decode()


async def _converted(call: Awaitable[Any], convert: Callable[[Any], Any]) -> Any:
    return convert(await call)


def _amount(number: int) -> float:
    """Return every other power of four as a float, for which a hash has another command."""
    return float(number) if number.bit_length() % 4 == 1 else number


_CALLS: dict[str, Callable[..., Awaitable[Any]]] = {
    "read": _read,
    "exists": lambda it: it.exists(),
    "expires": lambda it: _converted(it.ttl(), lambda ttl: ttl not in (None, inf)),
    "put": lambda it, member, number: it.put(member, _value(it, number)),
    "add": lambda it, member: it.add(member),
    "discard": lambda it, member: it.discard(member),
    "take": _take,
    "clear": lambda it: it.delete(),
    "expire": lambda it: it.expire(_TTL_S),
    "persist": lambda it: it.expire(inf),
    "setdefault": lambda it, name, number: _converted(it.setdefault(name, _value(it, number)), int),
    "incr": lambda it, member, number: _converted(it.incr(member, _amount(int(number))), int),
    "append": lambda it, job: it.append(job.encode()),
    "extend": lambda it, *jobs: it.extend([*map(str.encode, jobs)]),
    "extendleft": lambda it, *jobs: it.extendleft([*map(str.encode, jobs)]),
    "range": lambda it: _converted(it.range(), lambda jobs: [*map(bytes.decode, jobs)]),
    "pop": _pop,
    "popleft": lambda it: _converted(it.popleft(), bytes.decode),
    "await": lambda it: _converted(it.popleft(wait=_WAIT_S), bytes.decode),
    "move": _move,
    "await_move": lambda it: _move(it, _WAIT_S),
    "pop_min": _pop_min,
    "await_min": lambda it: _pop_min(it, _WAIT_S),
}
