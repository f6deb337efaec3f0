"""Steps that use the Redis protocol, on the keys that the other clients use too."""

from __future__ import annotations

from dataclasses import dataclass

from tests.model import values
from tests.model.reference import conditional
from tests.model.reference.conditional import Condition, Refusal
from tests.model.reference.counters import increment
from tests.model.reference.failure import Failure
from tests.model.reference.listings import Selection, check_count, check_rows
from tests.model.reference.model import Place
from tests.model.reference.versions import (
    CLOCK_LAG_S,
    MISSING,
    NEVER,
    PRESENT,
    Interval,
    Observation,
)
from tests.model.steps.base import Step, draw_keyspace, scenario, step
from tests.model.steps.conditional import GetLatest, PutIf, begin_conditional, may_lack_majority
from tests.model.steps.counters import GetCount, Increment
from tests.model.steps.keys import Get, GetTtl, Put, require_quorum
from tests.model.steps.keyspaces import wait_until_known

_ALL_KEYS = (*values.KEYS, *values.FILES, *values.COUNTERS, *values.CONDITIONAL_KEYS)
_CHANGED_KEYS = (*values.KEYS, *values.COUNTERS)


def draw_redis_place(rng, layout):
    return {"via": rng.randrange(5), "keyspace": draw_keyspace(rng, layout)}


def _draw_key(rng, layout, keys):
    """Return the fields of a step on one key, usually one that another client has just used."""
    recent = [
        {"keyspace": each["keyspace"], "key": each["key"]}
        for each in layout.recent_keys[-12:]
        if each["key"] in keys and not each["collection"] and each["keyspace"] in layout.keyspaces
    ]
    fields = {**draw_redis_place(rng, layout), "key": rng.choice(keys)}
    return fields | rng.choice(recent) if recent and rng.random() < 0.8 else fields


@dataclass(frozen=True, kw_only=True)
class RedisStep(Step):
    """A step that sends Redis commands to one node. `via` chooses among the healthy members."""

    via: int = 0
    keyspace: str = "default"

    @property
    def place(self):
        return Place(self.keyspace)

    def is_possible(self, layout):
        exists = self.keyspace in layout.keyspaces
        return layout.can_agree and (exists if self.is_read else layout.is_writable(self.keyspace))

    def run(self, world):
        layout = world.layout
        nodes = [each for each in layout.members if each not in (*layout.impaired, layout.leaving)]
        node = nodes[self.via % len(nodes)]
        if node in world.may_be_behind:
            # Unlike kvclient, a Redis client cannot notice that its node has an old topology.
            wait_until_known(world)
            world.may_be_behind.clear()
        self.run_on(world, node)

    def run_on(self, world, node):
        raise NotImplementedError

    def read(self, world, node, *command):
        return world.redis.read(node, self.place, lambda send, _: send(*command))

    def write(self, world, node, command, rule, *, may_fail=False):
        """Send a command. `rule` gets its reply, or None if its outcome is uncertain."""
        world.redis.write(
            node,
            self.place,
            lambda send, _: send(*command),
            lambda reply, attempt: rule(reply if attempt.is_acknowledged else None, attempt),
            may_fail=may_fail,
        )


@dataclass(frozen=True, kw_only=True)
class RedisKeyStep(RedisStep):
    key: str

    @property
    def key_bytes(self):
        return values.key_bytes(self.key)


@step(per_round=14, is_interleaved=True)
class RedisGet(RedisKeyStep):
    """Reads a key with GET, EXISTS or PTTL."""

    is_read = True
    command: str = "GET"

    @classmethod
    def draw(cls, rng, layout):
        command = rng.choice(("GET", "GET", "GET", "EXISTS", "PTTL"))
        return cls(**_draw_key(rng, layout, _ALL_KEYS), command=command)

    def run_on(self, world, node):
        reply, attempt = self.read(world, node, self.command, self.key_bytes)
        if self.command == "GET":
            seen = Observation.of(reply)
        elif self.command == "EXISTS":
            seen = PRESENT if reply else MISSING
        elif reply < 0:
            seen = Observation(True, expiry=NEVER) if reply == -1 else MISSING
        else:
            start, end = (each + reply / 1_000 for each in attempt.during)
            seen = Observation(True, expiry=Interval(start - CLOCK_LAG_S, end + 0.05))
        world.model.check(self.place, self.key_bytes, seen, attempt)


@step(per_round=2, is_interleaved=True)
class RedisGetMany(RedisStep):
    """Reads all named keys and `count` numbered ones with MGET."""

    is_read = True
    count: int = 0

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_redis_place(rng, layout), count=rng.choice((5, 300)))

    def run_on(self, world, node):
        names = (*_ALL_KEYS, *map(values.entry_name, range(self.count)))
        keys = [values.key_bytes(name) for name in names]
        found, attempt = self.read(world, node, "MGET", *keys)
        for key, value in zip(keys, found, strict=True):
            world.model.check(self.place, key, Observation.of(value), attempt)


@step(per_round=8, is_interleaved=True)
class RedisSet(RedisKeyStep):
    tag: int = 0
    size: int = 12
    ttl: float | None = None

    @classmethod
    def draw(cls, rng, layout):
        tag, size, ttl = values.draw_tag(rng), values.draw_size(rng), values.draw_ttl(rng)
        return cls(**_draw_key(rng, layout, values.KEYS), tag=tag, size=size, ttl=ttl)

    def run_on(self, world, node):
        key, value = self.key_bytes, values.value_bytes(self.tag, self.size)
        options = ("PX", round(1_000 * self.ttl)) if self.ttl else ()

        def rule(_, attempt):
            world.model.put(self.place, key, value, self.ttl, attempt)

        self.write(world, node, ("SET", key, value, *options), rule)
        require_quorum(world, self.keyspace)


@step(per_round=3, is_interleaved=True)
class RedisDelete(RedisKeyStep):
    @classmethod
    def draw(cls, rng, layout):
        return cls(**_draw_key(rng, layout, _CHANGED_KEYS))

    def run_on(self, world, node):
        def rule(count, attempt):
            if count is not None:
                seen = PRESENT if count else MISSING
                world.model.check(self.place, self.key_bytes, seen, attempt)
            world.model.put(self.place, self.key_bytes, None, None, attempt)

        self.write(world, node, ("DEL", self.key_bytes), rule)
        require_quorum(world, self.keyspace)


@step(per_round=4, is_interleaved=True)
class RedisExpire(RedisKeyStep):
    ttl: float = 3_600

    @classmethod
    def draw(cls, rng, layout):
        return cls(**_draw_key(rng, layout, _CHANGED_KEYS), ttl=values.draw_ttl(rng) or 7_200)

    def run_on(self, world, node):
        def rule(count, attempt):
            found = None if count is None else count == 1
            world.model.touch(self.place, self.key_bytes, self.ttl, found, attempt)

        self.write(world, node, ("PEXPIRE", self.key_bytes, round(1_000 * self.ttl)), rule)


@step(per_round=8, is_interleaved=True)
class RedisIncrement(RedisKeyStep):
    by: int = 1

    @classmethod
    def draw(cls, rng, layout):
        return cls(**_draw_key(rng, layout, values.COUNTERS), by=rng.choice((1, 7, -3, 2**40)))

    def run_on(self, world, node):
        writer = node, self.keyspace, self.key
        if writer in world.uncertain_writers:
            # The node would send the uncertain amount again, even after the model has seen that it
            # did not count.
            return

        def rule(answer, attempt):
            if answer is None:
                world.uncertain_writers.add(writer)
            increment(world.model, self.place, self.key_bytes, self.by, None, answer, attempt)

        self.write(world, node, ("INCRBY", self.key_bytes, self.by), rule)


@step(per_round=4, is_interleaved=True)
class RedisSetIf(RedisKeyStep):
    """Sends SET with NX or XX, for a key that gets the other clients' conditional calls."""

    option: str = "NX"
    tag: int = 0

    @classmethod
    def draw(cls, rng, layout):
        fields = _draw_key(rng, layout, values.CONDITIONAL_KEYS)
        return cls(**fields, option=rng.choice(("NX", "XX")), tag=values.draw_tag(rng))

    def run_on(self, world, node):
        model, key, value = world.model, self.key_bytes, values.value_bytes(self.tag, 12)
        if not begin_conditional(world, self.place, [key]):
            return
        kind, refusal = ("absent", PRESENT) if self.option == "NX" else ("present", MISSING)

        def rule(reply, attempt):
            result = Refusal(refusal) if reply is None and attempt.is_acknowledged else None
            written = model.versions_of(self.keyspace, value, None, attempt)
            conditional.write_if(model, self.place, key, Condition(kind), written, result, attempt)

        command = "SET", key, value, self.option
        self.write(world, node, command, rule, may_fail=may_lack_majority(world))


@step(per_round=4, is_interleaved=True)
class RedisScan(RedisStep):
    """Lists the keys with a prefix by SCAN or KEYS, or counts all keys by DBSIZE."""

    is_read = True
    command: str = "SCAN"
    prefix: str = ""
    count: int = 100

    @classmethod
    def draw(cls, rng, layout):
        command = rng.choice(("SCAN", "SCAN", "KEYS", "DBSIZE"))
        prefix, count = rng.choice(("", "", "k", "e000", "\xff")), rng.choice((30, 1_000))
        return cls(**draw_redis_place(rng, layout), command=command, prefix=prefix, count=count)

    def run_on(self, world, node):
        prefix = values.key_bytes(self.prefix)
        if self.command == "DBSIZE":
            count, attempt = self.read(world, node, "DBSIZE")
            check_count(world.model, self.place, Selection(with_typed_keys=True), count, attempt)
            return

        def listing(send, _):
            if self.command == "KEYS":
                return send("KEYS", prefix + b"*")
            keys, cursor = [], None
            while cursor != b"0":
                cursor, page = send(
                    "SCAN", cursor or 0, "MATCH", prefix + b"*", "COUNT", self.count
                )
                keys += page
            return keys

        keys, attempt = world.redis.read(node, self.place, listing)
        rows = [(key, PRESENT) for key in keys]
        check_rows(world.model, self.place, Selection(prefix, with_typed_keys=True), rows, attempt)


@step()
class RedisFlush(RedisStep):
    """Sends FLUSHDB, which also deletes the keyspace's collections."""

    def is_possible(self, layout):
        return super().is_possible(layout) and layout.claim is None

    def run_on(self, world, node):
        # A change of the topology does not need the keyspace's quorums, so it is always repeated.
        def flush():
            return world.redis_clients.get(node).keyspace(self.keyspace)("FLUSHDB")

        if (reply := world.redis.insist("FLUSHDB", flush)) != b"OK":
            raise Failure("wrong reply", f"{node} answered FLUSHDB with {reply!r}")
        world.model.drop(self.keyspace)
        wait_until_known(world)


@scenario(is_interleaved=True)
def flush_under_connected_clients(rng, layout):
    """Clients that stay connected use a keyspace before and after it is flushed."""
    redis = draw_redis_place(rng, layout)
    other = {"client": rng.choice(("a", "async")), "keyspace": redis["keyspace"]}
    if not RedisFlush(**redis).is_possible(layout):
        return None
    return [
        Put(**other, key="k0", tag=values.draw_tag(rng)),
        Increment(**other, key="count:0", by=50),
        RedisIncrement(**redis, key="count:0", by=7),
        RedisFlush(**redis),
        Get(**other, key="k0"),
        RedisIncrement(**redis, key="count:0"),
        Increment(**other, key="count:0"),
        RedisGet(**redis, key="count:0"),
    ]


@scenario(is_interleaved=True)
def both_protocols_share_keys(rng, layout):
    """Each protocol reads what the other has just written."""
    redis = draw_redis_place(rng, layout)
    other = {"client": rng.choice(("a", "async")), "keyspace": redis["keyspace"]}
    size, tag = rng.choice((12, 3_000_000)), values.draw_tag(rng)
    return [
        Put(**other, key="k1", tag=tag, size=size),
        RedisGet(**redis, key="k1"),
        RedisSet(**redis, key="k1", tag=tag + 1, size=size, ttl=3_600),
        Get(**other, key="k1"),
        RedisExpire(**redis, key="k1", ttl=7_200),
        GetTtl(**other, key="k1"),
        RedisIncrement(**redis, key="count:1"),
        GetCount(**other, key="count:1"),
        PutIf(**other, key="key:0", tag=tag),
        RedisSetIf(**redis, key="key:0", option="XX", tag=tag + 1),
        GetLatest(**other, key="key:0"),
    ]
