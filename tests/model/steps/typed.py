"""Steps on hashes, sets, sorted sets, lists and HyperLogLogs, mostly through the Redis protocol."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace

import kvclient
from tests.model import values
from tests.model.reference.failure import Failure
from tests.model.reference.typed import UNWRITTEN, TypedKey, after_write, type_of
from tests.model.steps.base import scenario, step
from tests.model.steps.redis import RedisKeyStep, draw_redis_place
from tests.model.typed_keys import compare_typed_key

KEYS = ("typed:hash0", "typed:set0", "typed:zset0", "typed:list0", "typed:hyperloglog0")
_REMOVALS = {"hash": "HDEL", "set": "SREM", "zset": "ZREM"}
_BRIEF_MS = 50


def draw_typed_key(rng, layout, keys=KEYS):
    """Most steps use the default keyspace, so that they meet each other's members."""
    place = draw_redis_place(rng, layout)
    return (
        place | {"key": rng.choice(keys)} | ({"keyspace": "default"} if rng.random() < 0.5 else {})
    )


@dataclass(frozen=True, kw_only=True)
class TypedWrite(RedisKeyStep):
    """A step that changes a typed key, and then compares the whole key with the model."""

    @property
    def type(self):
        return type_of(self.key_bytes)

    def known(self, world):
        """Return the model's key. Even a write that fails may create it without members."""
        return world.model.typed[self.keyspace].setdefault(self.key_bytes, UNWRITTEN)

    def may_decide(self, world):
        """Pops and latches need a majority of the replicas, whatever the keyspace's quorums are."""
        return not world.layout.impaired or not (
            world.layout.is_moving
            or any(each.n < 3 for each in world.layout.recent_settings(self.keyspace))
        )

    def change(self, world, node, command, changes, *, reply=None, is_idempotent=True):
        """Send a command. `reply` is what it must return if the key is known and nothing fails."""
        model, before, attempts = world.model, self.known(world), []

        def rule(answer, attempt):
            attempts.append(attempt)
            is_exact = attempt.is_acknowledged and model.is_typed_write_exact(self.keyspace)
            is_exact &= is_idempotent or len(attempts) == 1
            is_checked = is_exact and len(attempts) == 1 and before.contents is not None
            if is_checked and reply is not None and answer != reply:
                raise Failure("wrong reply", f"{command[:2]} returned {answer!r}, not {reply!r}")
            after = after_write(before, changes, attempt.during.end, is_exact=is_exact)
            model.typed[self.keyspace][self.key_bytes] = after

        self.write(world, node, command, rule)
        compare_typed_key(world, node, self.keyspace, self.key_bytes)


@step(per_round=16, is_interleaved=True)
class TypedAdd(TypedWrite):
    """Adds `count` numbered members from `first` on. A list gets new items at its end."""

    first: int = 0
    count: int = 1
    tag: int = 0

    @classmethod
    def draw(cls, rng, layout):
        count = rng.choice((1, 1, 3, 20, 300))
        fields = {"first": rng.randrange(20), "count": count, "tag": values.draw_tag(rng)}
        return cls(**draw_typed_key(rng, layout), **fields)

    def run_on(self, world, node):
        key, numbers = self.key_bytes, range(self.first, self.first + self.count)
        had = self.known(world).contents or {}
        if self.type == "list":
            items = {b"%d/%d/%d" % (self.tag, each, time.time_ns()): b"" for each in numbers}
            length = len(had) + len(items)
            self.change(
                world, node, ("RPUSH", key, *items), items, reply=length, is_idempotent=False
            )
            return
        has_values = self.type in ("hash", "zset")
        added = {b"m%d" % n: b"%d" % ((self.tag + n) % 50) if has_values else b"" for n in numbers}
        command = {
            "hash": ("HSET", key, *(each for pair in added.items() for each in pair)),
            "zset": ("ZADD", key, *(each for pair in added.items() for each in pair[::-1])),
            "set": ("SADD", key, *added),
            "hyperloglog": ("PFADD", key, *added),
        }[self.type]
        new = None if self.type == "hyperloglog" else len(added.keys() - had.keys())
        self.change(world, node, command, added, reply=new)


@step(per_round=6, is_interleaved=True)
class TypedRemove(TypedWrite):
    """Removes `count` numbered members from `first` on, or pops as many items from a list."""

    first: int = 0
    count: int = 1

    @classmethod
    def draw(cls, rng, layout):
        fields = {"first": rng.randrange(10), "count": rng.choice((1, 4, 40))}
        return cls(**draw_typed_key(rng, layout, KEYS[:-1]), **fields)

    def run_on(self, world, node):
        key, had = self.key_bytes, self.known(world).contents or {}
        if self.type != "list":
            names = [b"m%d" % each for each in range(self.first, self.first + self.count)]
            command, count = (_REMOVALS[self.type], key, *names), len(had.keys() & set(names))
            self.change(world, node, command, dict.fromkeys(names), reply=count)
        elif self.may_decide(world):
            items = list(had)[: self.count]
            command, changes = ("LPOP", key, self.count), dict.fromkeys(items)
            self.change(world, node, command, changes, reply=items or None, is_idempotent=False)


@step(per_round=3, is_interleaved=True)
class TypedEmpty(TypedWrite):
    """Removes all members of a key. A get of the Python client must then find it absent."""

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_typed_key(rng, layout, KEYS[:-1]))

    def run_on(self, world, node):
        key, had, model = self.key_bytes, self.known(world).contents, world.model
        if not had or not self.may_decide(world):
            return
        is_list = self.type == "list"
        command = ("LPOP", key, len(had)) if is_list else (_REMOVALS[self.type], key, *had)
        self.change(world, node, command, dict.fromkeys(had), is_idempotent=not is_list)

        def is_absent(db, timeout):
            with suppress(kvclient.WrongType):
                return db.get(key, timeout=timeout) is None
            return False

        is_gone, attempt = world.caller.read("a", self.place, is_absent)
        if not is_gone and self.known(world).as_of(model.sure_until(self.keyspace, attempt)) == {}:
            raise Failure("wrong value", f"{key!r} has no members, but a get finds it")


class _ThroughAllNodes:
    """Sends a step's command through all healthy nodes at once, and adds up the replies.

    Only one of the commands may count each member, so the sum is the reply of a single command.
    """

    @classmethod
    def draw(cls, rng, layout):
        return replace(super().draw(rng, layout), key=rng.choice(KEYS[:3]))

    def write(self, world, node, command, rule):
        layout = world.layout
        unfit = {*layout.impaired, layout.leaving, *world.may_be_behind}
        nodes = [each for each in layout.members if each not in unfit]
        nodes = nodes if self.may_decide(world) else [node]

        def race(*_):
            senders = [world.redis_clients.get(each).keyspace(self.keyspace) for each in nodes]
            try:
                with ThreadPoolExecutor(len(senders)) as threads:
                    return sum(threads.map(lambda send: send(*command), senders))
            except kvclient.Unavailable as error:  # The other commands may have been applied.
                raise kvclient.Uncertain(str(error)) from error

        world.redis.write(node, self.place, race, rule)


@step(per_round=4, is_interleaved=True)
class ConcurrentAdds(_ThroughAllNodes, TypedAdd):
    """Adds the same members to a hash, a set or a sorted set through several nodes."""


@step(per_round=3, is_interleaved=True)
class ConcurrentRemovals(_ThroughAllNodes, TypedRemove):
    """Removes the same members through several nodes."""


@step(per_round=3, is_interleaved=True)
class TypedIncrement(TypedWrite):
    """Sends HINCRBY or HINCRBYFLOAT, each for a field that HSET writes too."""

    key: str = KEYS[0]
    by: float = 1

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_typed_key(rng, layout, KEYS[:1]), by=rng.choice((1, 7, -3, 0.25, -1.5)))

    def run_on(self, world, node):
        writer = node, self.keyspace, self.key
        if writer in world.uncertain_writers:
            return  # As for RedisIncrement.
        is_float = isinstance(self.by, float)
        name, field = ("HINCRBYFLOAT", b"m8") if is_float else ("HINCRBY", b"m5")
        total = b"%.15g" % (float((self.known(world).contents or {}).get(field, 0)) + self.by)
        world.uncertain_writers.add(writer)
        command, reply = (name, self.key_bytes, field, self.by), total if is_float else int(total)
        self.change(world, node, command, {field: total}, reply=reply, is_idempotent=False)
        if self.known(world).contents is not None:
            world.uncertain_writers.remove(writer)


@step(per_round=5, is_interleaved=True)
class TypedDelete(TypedWrite):
    """Removes a whole key with DEL, or with an expiry that it waits for."""

    expires: bool = False

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_typed_key(rng, layout), expires=rng.random() < 0.4)

    def run_on(self, world, node):
        model, key = world.model, self.key_bytes
        # An expiry does nothing to a key that only seems absent, so it needs known contents.
        expires = self.known(world).contents is not None and self.expires

        def rule(_, attempt):
            time.sleep(expires * 2 * _BRIEF_MS / 1_000)
            is_exact = attempt.is_acknowledged and model.is_typed_write_exact(self.keyspace)
            model.typed[self.keyspace][key] = TypedKey({} if is_exact else None, time.time())

        self.write(world, node, ("PEXPIRE", key, _BRIEF_MS) if expires else ("DEL", key), rule)
        compare_typed_key(world, node, self.keyspace, key)


@step(per_round=4, is_interleaved=True)
class HashIncrementWithTtl(TypedWrite):
    """Increments a field with the Python client, with a long TTL, or one that it waits for.

    With `keeps_ttl`, the key has the long TTL already, and must outlast the brief one.
    """

    key: str = KEYS[0]
    expires: bool = False
    keeps_ttl: bool = False

    @classmethod
    def draw(cls, rng, layout):
        place, chance = draw_typed_key(rng, layout, KEYS[:1]), rng.random()
        return cls(**place, expires=chance < 0.5, keeps_ttl=chance < 0.25)

    def run_on(self, world, node):
        if self.keeps_ttl:
            replace(self, expires=False, keeps_ttl=False).run_on(world, node)
        model, key, before = world.model, self.key_bytes, self.known(world)
        changes = {b"m6": b"%d" % (int((before.contents or {}).get(b"m6", 0)) + 1)}
        if self.expires and not self.keeps_ttl:
            changes = dict.fromkeys([*changes, *(before.contents or {})])
        ttl = _BRIEF_MS / 1_000 if self.expires else 86_400

        def increment(keyspace, timeout):
            return keyspace.hash(key).incr(b"m6", ttl=ttl, keep_ttl=self.keeps_ttl, timeout=timeout)

        def rule(_, attempt):
            time.sleep(self.expires * 2 * ttl)
            is_exact = attempt.is_acknowledged and model.is_typed_write_exact(self.keyspace)
            after = after_write(self.known(world), changes, time.time(), is_exact=is_exact)
            model.typed[self.keyspace][key] = after

        world.caller.write("a", self.place, increment, rule)
        compare_typed_key(world, node, self.keyspace, key)


@step(per_round=4, is_interleaved=True)
class HandleIncrement(TypedWrite):
    """Adds an int or a float to a field that may have a fraction, with the Python client."""

    key: str = KEYS[0]
    by: float = 2

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_typed_key(rng, layout, KEYS[:1]), by=rng.choice((2, -3, 2.5)))

    def run_on(self, world, node):
        model, key = world.model, self.key_bytes
        total = float((self.known(world).contents or {}).get(b"m9", 0)) + self.by

        def increment(keyspace, timeout):
            return keyspace.hash(key).incr(b"m9", self.by, timeout=timeout)

        def rule(answer, attempt):
            is_exact = attempt.is_acknowledged and model.is_typed_write_exact(self.keyspace)
            changes = {b"m9": b"%.15g" % total}
            after = after_write(self.known(world), changes, time.time(), is_exact=is_exact)
            if after.contents is not None and answer != total:
                raise Failure("wrong reply", f"incr of {key!r} returned {answer!r}, not {total}")
            model.typed[self.keyspace][key] = after

        world.caller.write("a", self.place, increment, rule)
        compare_typed_key(world, node, self.keyspace, key)


@step(per_round=8, is_interleaved=True)
class HandleWrite(TypedWrite):
    """Adds or discards a member, or deletes the key, by a handle that returns what has changed."""

    member: int = 0
    action: str = "add"

    @classmethod
    def draw(cls, rng, layout):
        action = rng.choice(("add", "add", "add", "discard", "discard", "delete"))
        return cls(**draw_typed_key(rng, layout, KEYS[:3]), member=rng.randrange(5), action=action)

    def run_on(self, world, node):
        model, key, name = world.model, self.key_bytes, b"m%d" % self.member
        had, attempts = self.known(world).contents, []
        kind, adds, value, stored = {
            "hash": ("hash", "put", [b"1"], b"1"),
            "set": ("set", "add", [], b""),
            "zset": ("sorted_set", "put", [1], b"1"),
        }[self.type]
        method, arguments, changes, reply = {
            "add": (adds, [name, *value], {name: stored}, name not in (had or {})),
            "discard": ("discard", [name], {name: None}, name in (had or {})),
            "delete": ("delete", [], dict.fromkeys(had or {}), bool(had)),
        }[self.action]

        def write(keyspace, timeout):
            return getattr(getattr(keyspace, kind)(key), method)(*arguments, timeout=timeout)

        def rule(answer, attempt):
            attempts.append(attempt)
            is_exact = attempt.is_acknowledged and model.is_typed_write_exact(self.keyspace)
            if is_exact and len(attempts) == 1 and had is not None and answer != reply:
                raise Failure("wrong reply", f"{method} of {key!r} returned {answer!r}")
            after = after_write(self.known(world), changes, time.time(), is_exact=is_exact)
            model.typed[self.keyspace][key] = after

        world.caller.write("a", self.place, write, rule)
        compare_typed_key(world, node, self.keyspace, key)


@step(per_round=8, is_interleaved=True)
class TypedRead(RedisKeyStep):
    is_read = True

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_typed_key(rng, layout))

    def run_on(self, world, node):
        compare_typed_key(world, node, self.keyspace, self.key_bytes)


@scenario(is_interleaved=True)
def typed_key_is_created_again(rng, layout):
    """No member and no count of a deleted key shows in the next key of that name."""
    fields = {**draw_redis_place(rng, layout), "key": KEYS[0]}
    return [
        TypedAdd(**fields, count=20, tag=values.draw_tag(rng)),
        TypedIncrement(**fields, by=100),
        TypedDelete(**fields, expires=rng.random() < 0.5),
        TypedIncrement(**fields),
        TypedAdd(**fields, first=7),
    ]
