"""Overfills an evicting keyspace between the steps, and checks what reads find there.

A key must be absent or have its latest value, and a hash must be absent or have all its fields. A
result of `get_or_set` must not undo a write that was made during its computation. The keyspace is
not in the layout, so no step uses it, and it changes no seed's sequence.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable
from typing import TYPE_CHECKING

import kvclient
from tests.model.calls import is_transient
from tests.model.reference.failure import Failure
from tests.model.subscribers import KEY_PREFIX, check_notifications
from tests.support.clients.listings import plain_rows

if TYPE_CHECKING:
    from tests.model.world import World

KEYSPACE = "cache"
MAX_BYTES = 100_000
_CLIENT = "cache"
_VALUE_BYTES = 1_000
_KEYS = [b"page%d" % number for number in range(4 * MAX_BYTES // _VALUE_BYTES)]
_KEYS_PER_STEP = 40
_FIELDS, _STEPS_PER_HASH = 300, 4


class Cache:
    """The evicting keyspace, and the values that its keys may have. A value is a padded number."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = random.Random(0)
        self._numbers = itertools.count(1)
        self._steps = itertools.count()
        self._latest: dict[bytes, int] = {}
        self._uncertain: set[tuple[bytes, int]] = set()
        """The writes that have failed, and may yet take effect."""

    def on_step(self) -> None:
        """Write some keys and read others, unless the keyspace may lack a quorum."""
        if len(self._world.layout.impaired) <= 1:
            insist, keys = self._world.caller.insist, self._some_keys()
            insist("filling the cache", self._write)
            # Another client reads, because the writer's session would hide older values.
            values = insist("reading the cache", lambda: self._space("admin").get_many(keys))
            self._check(zip(keys, values, strict=True))
            if not self._world.layout.impaired and next(self._steps) % _STEPS_PER_HASH == 0:
                self._use_a_hash()
            if not self._world.layout.impaired:
                self._race_a_miss()

    def compare(self) -> None:
        """Check all keys of a healthy cluster, and wait until their size is near the limit."""
        world, found = self._world, {}
        most = 1.2 * MAX_BYTES * len(world.layout.members) / 3

        def excess() -> str:
            nonlocal found
            found = dict(plain_rows(self._space("admin").items()))
            found = {key: value for key, value in found.items() if not key.startswith(KEY_PREFIX)}
            self._check(found.items())
            size = len(found) * _VALUE_BYTES
            return f"it has {size:,} bytes" if size > most else ""

        world.wait_until("the cache is within its limit", excess)
        if self._latest and not found:
            raise Failure("wrong eviction", f"all {len(self._latest)} cached keys are gone")
        world.notes["cached keys compared"] += len(found)
        world.notes["cached keys evicted"] += len(self._latest) - len(found)
        check_notifications(world, KEYSPACE)

    def _use_a_hash(self) -> None:
        """Write a hash in several steps during evictions. It must be whole or absent."""
        fields = self._space(_CLIENT).hash(b"hash%d" % next(self._numbers))
        try:
            fields.update({b"%d" % number: b"v" for number in range(_FIELDS)})
            size = len(fields)
            fields.delete()
        except kvclient.KVError as error:
            if not is_transient(error):
                raise
            return
        if size not in (0, _FIELDS):
            raise Failure("half a command", f"a cached hash has {size} of its {_FIELDS} fields")
        self._world.notes["cached hashes compared"] += 1

    def _race_a_miss(self) -> None:
        """Delete or put a key while another client computes it. The result must not be stored."""
        number, other = next(self._numbers), self._space("admin")
        key = b"miss%d" % number

        def compute() -> bytes:
            if self._random.random() < 0.5:
                other.delete(key)
            else:
                self._uncertain.add((key, number))
                other.put(key, b"%*d" % (_VALUE_BYTES, number))
            return b"0"

        try:
            self._space(_CLIENT).get_or_set(key, compute)
            self._check([(key, other.get(key))])
        except kvclient.KVError as error:
            if not is_transient(error):
                raise
            return
        self._world.notes["cache misses invalidated"] += 1

    def _space(self, client: str):
        return self._world.clients.get(client).keyspace(KEYSPACE)

    def _some_keys(self) -> list[bytes]:
        return self._random.sample(_KEYS, _KEYS_PER_STEP)

    def _write(self) -> None:
        numbers = {key: next(self._numbers) for key in self._some_keys()}
        values = {key: b"%*d" % (_VALUE_BYTES, number) for key, number in numbers.items()}
        try:
            self._space(_CLIENT).put_many(values)
        except kvclient.KVError:
            self._uncertain.update(numbers.items())
            raise
        self._latest |= numbers

    def _check(self, found: Iterable[tuple[bytes, bytes | None]]) -> None:
        for key, value in found:
            latest = self._latest.get(key)
            if value is None or int(value) == latest or (key, int(value)) in self._uncertain:
                continue
            details = f"cached key {key!r} has write {int(value)}; expected write {latest} or none"
            raise Failure("wrong value", details)
