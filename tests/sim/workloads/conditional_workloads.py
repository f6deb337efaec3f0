"""Executes a plan's conditional operations as calls of simulated clients.

- latest: a linearizable read.
- reserve, replace_any, release: a put if the key is absent, a put if it is present, and a delete if
  it is present.
- replace_version, replace_value, delete_version, delete_value: a write on the condition that the
  key is as the client last saw it. The client reads the key first, or relies on an earlier result.
- next: the next number of a sequence.
- lock: takes a lock with a TTL, renews it a few times by version, and usually releases it.
- busy_lock: takes, renews and releases a lock without pause for some time.

Half of the callers try to resolve an uncertain outcome. No two calls write the same value.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from functools import partial

from kvnode.core.keys import StorageKey
from kvproto.formats.conditional import Action, Condition, ConditionalRequest, ConditionalResult
from tests.sim.checks.healing import wait_until
from tests.sim.checks.history import OK
from tests.sim.checks.linearizability import ConditionalCall
from tests.sim.workloads.plan import Operation
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.conditional_calls import run_call, start_call
from tests.sim.world.keys import storage_key

READ = ConditionalRequest(Action.READ)
_BUSY_US = 1_000_000
"""How long a busy lock is used."""
_FINAL_READS = 3
"""How often a key of a healed cluster is read before it counts as unavailable."""

Script = Generator[ConditionalRequest | int, ConditionalCall | None]
"""One operation. It yields requests and receives their calls, or yields microseconds to wait."""


class ConditionalWorkloads:
    """Starts the conditional operations of one run, and records their results."""

    def __init__(self, world: Cluster, clients: Sequence[Client]) -> None:
        self.outcomes: Counter[str] = Counter()
        """The number of calls by the kind of their operation and by their outcome."""
        self.running = 0
        """The number of operations that have not ended."""
        self.unanswered: set[Operation] = set()
        """The operations in which a call ended without a result."""
        self._world = world
        self._clients = clients
        self._keys: dict[StorageKey, tuple[str, bytes]] = {}
        self._last_seen: dict[tuple[int, str, str], ConditionalResult] = {}

    def begin(self, item: Operation) -> None:
        """Begin an operation."""
        key = item.key.encode()
        self._keys[storage_key(item.keyspace, key)] = item.keyspace, key
        chance = random.Random(f"{self._world.seed} choices of {item.id}")
        self.running += 1
        self._advance(item, KINDS[item.kind](self, item, chance), chance.choice((0, 2)), None)

    def _advance(
        self, item: Operation, script: Script, resolutions: int, last: ConditionalCall | None
    ) -> None:
        if last is not None:
            self.outcomes[f"{item.kind} {last.outcome}"] += 1
            if last.result is None:
                self.unanswered.add(item)
            elif last.result.value is not None:
                self._last_seen[item.client, item.keyspace, item.key] = last.result
        try:
            step = script.send(last)
        except StopIteration:
            self.running -= 1
            return
        then = partial(self._advance, item, script, resolutions)
        if isinstance(step, int):
            self._world.after(step, then, None)
            return
        start_call(
            self._clients[item.client],
            item.key.encode(),
            step._replace(is_exclusive=step.is_exclusive or item.is_exclusive),
            keyspace=item.keyspace,
            at=item.at or None,
            timeout_us=1_000 * item.timeout_ms,
            resolutions=resolutions,
            then=then,
        )

    def check_healed(self, reader: Client) -> None:
        """Check a healed cluster: deleted keys disappear, and each history fits its final read."""
        world, checks = self._world, self._world.watch.conditional
        wait_until(world, checks.describe_remains, "12-nothing-remains")
        world.watch.excuses.judge(checks.find_remains)  # This only counts the excuses.
        for name, (keyspace, key) in self._keys.items():
            reads = (run_call(reader, key, READ, keyspace=keyspace) for _ in range(_FINAL_READS))
            if not any(read.outcome == OK for read in reads) and not checks.has_siblings(name):
                world.fail(name, "a healed cluster gives no answer", name="8-healed-serves")
        checks.check_histories()

    # ---- kinds -----------------------------------------------------------------------------

    def _latest(self, item: Operation, chance: random.Random) -> Script:
        yield READ

    def _next(self, item: Operation, chance: random.Random) -> Script:
        yield ConditionalRequest(Action.ADD, amount=1)

    def _write_if(
        self, item: Operation, chance: random.Random, action: Action, condition: Condition
    ) -> Script:
        request = ConditionalRequest(action, condition)
        if action is Action.PUT:
            request = request._replace(value=item.value, ttl_ms=item.ttl_ms)
        if condition in (Condition.VERSION, Condition.EQUALS):
            seen = self._last_seen.get((item.client, item.keyspace, item.key))
            if seen is None or chance.random() < 0.7:
                seen = (yield READ).result
            if seen is None or (seen.value is None and action is Action.DELETE):
                return
            if seen.value is None:
                request = request._replace(condition=Condition.ABSENT)
            elif condition is Condition.VERSION:
                request = request._replace(version=seen.version)
            else:
                request = request._replace(expected=seen.value)
        yield request

    def _lock(self, item: Operation, chance: random.Random) -> Script:
        pauses = [chance.randrange(min(1_200 * item.ttl_ms, 500_000)) for _ in range(3)]
        is_released = chance.random() < 0.8
        yield from _hold(item, item.value, pauses[: chance.randrange(4)], is_released=is_released)

    def _busy_lock(self, item: Operation, chance: random.Random) -> Script:
        end_us = self._world.now_us + _BUSY_US
        while (now_us := self._world.now_us) < end_us:
            yield from _hold(item, b"%b at %d" % (item.value, now_us), (0, 0), is_released=True)
            yield 1  # An attempt can fail without any delay.


def _hold(item: Operation, owner: bytes, pauses_us: Sequence[int], *, is_released: bool) -> Script:
    """Take a lock, renew it after each pause, and release it. Stop at the first failure."""
    request = ConditionalRequest(
        Action.PUT, Condition.ABSENT, owner, ttl_ms=item.ttl_ms, is_exclusive=True
    )
    call = yield request
    for number, pause_us in enumerate(pauses_us):
        if call.outcome != OK:
            return
        yield pause_us
        call = yield request._replace(
            condition=Condition.VERSION,
            version=call.result.version,
            value=b"%b+%d" % (owner, number),
        )
    if call.outcome == OK and is_released:
        version = call.result.version
        yield ConditionalRequest(Action.DELETE, Condition.VERSION, b"", version, is_exclusive=True)


def _writing(action: Action, condition: Condition) -> Callable[..., Script]:
    return partial(ConditionalWorkloads._write_if, action=action, condition=condition)


KINDS: dict[str, Callable[[ConditionalWorkloads, Operation, random.Random], Script]] = {
    "latest": ConditionalWorkloads._latest,
    "reserve": _writing(Action.PUT, Condition.ABSENT),
    "replace_any": _writing(Action.PUT, Condition.PRESENT),
    "replace_version": _writing(Action.PUT, Condition.VERSION),
    "replace_value": _writing(Action.PUT, Condition.EQUALS),
    "release": _writing(Action.DELETE, Condition.PRESENT),
    "delete_version": _writing(Action.DELETE, Condition.VERSION),
    "delete_value": _writing(Action.DELETE, Condition.EQUALS),
    "next": ConditionalWorkloads._next,
    "lock": ConditionalWorkloads._lock,
    "busy_lock": ConditionalWorkloads._busy_lock,
}
