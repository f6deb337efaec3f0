"""Steps that read and write single keys and batches."""

from __future__ import annotations

import math
import time
import zlib
from datetime import timedelta

import kvclient
from tests.model import clients, values
from tests.model.reading import observe, of_siblings
from tests.model.reference.failure import Failure
from tests.model.reference.listings import Selection, count_bounds
from tests.model.reference.model import KEEP, Place
from tests.model.reference.versions import CLOCK_LAG_S, MISSING, NEVER, Interval, Observation
from tests.model.steps.base import DataStep, KeyStep, Step, draw_key, draw_place, scenario, step

_PLAIN_KEYS = (*values.KEYS, *values.FILES)
_ALL_KEYS = (*_PLAIN_KEYS, *values.COUNTERS)


def require_quorum(world, keyspace):
    """Raise Failure if a write was acknowledged although fewer than w nodes are running."""
    if world.layout.must_refuse_writes(keyspace):
        raise Failure("no quorum", f"a write to {keyspace} succeeded without {world.layout.away}")


def applied_keys(keys, result, attempt):
    """Yield the keys of a batch whose write may have been applied, each with its own attempt."""
    for key in keys:
        if not isinstance(result, kvclient.PartialFailure):
            yield key, attempt
        elif key in result.results:
            error = result.errors.get(key)
            if error is None or error.outcome != "not applied":
                yield key, attempt._replace(is_acknowledged=error is None)


@step(per_round=30)
class Put(KeyStep):
    """Puts a value. With `is_exact`, it names an absolute expiry time, or "never" without a TTL."""

    tag: int = 0
    size: int = 12
    ttl: float | None = None
    is_exact: bool = False

    @classmethod
    def draw(cls, rng, layout):
        tag, size, ttl = values.draw_tag(rng), values.draw_size(rng), values.draw_ttl(rng)
        return cls(**draw_key(rng, layout), tag=tag, size=size, ttl=ttl, is_exact=tag % 4 == 1)

    def run(self, world):
        key, value = self.key_bytes, values.value_bytes(self.tag, self.size)
        seconds = math.inf if self.is_exact and self.ttl is None else self.ttl

        def put(db, timeout):
            ttl = seconds
            if self.is_exact and self.ttl is not None:
                ttl = kvclient.ExpiresAt(math.ceil(1_000 * (time.time() + self.ttl)))
            return db.put(key, value, ttl=ttl, timeout=timeout)

        world.caller.write(
            self.client,
            self.place,
            put,
            lambda _, attempt: world.model.put(self.place, key, value, seconds, attempt),
        )
        require_quorum(world, self.keyspace)


@step(per_round=4)
class PutKeepingTtl(KeyStep):
    """Puts text through the text view with `keep_ttl`. `ttl` applies if the key is absent."""

    tag: int = 0
    ttl: float | None = None

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_key(rng, layout), tag=values.draw_tag(rng), ttl=values.draw_ttl(rng))

    def run(self, world):
        key, text = self.key_bytes, f"k\xe9pt {self.tag}"

        def call(db, timeout):
            return db.as_text().put(key, text, ttl=self.ttl, keep_ttl=True, timeout=timeout)

        def rule(_, attempt):
            world.model.put_keeping_ttl(self.place, key, text.encode(), self.ttl, attempt)

        world.caller.write(self.client, self.place, call, rule)
        require_quorum(world, self.keyspace)


@step(per_round=10)
class Delete(KeyStep):
    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_key(rng, layout, _ALL_KEYS))

    def run(self, world):
        model, place, key = world.model, self.place, self.key_bytes

        def call(db, timeout):
            try:
                return db.delete(key, timeout=timeout)
            except kvclient.WrongType:
                return None

        def rule(result, attempt):
            least = most = 0
            if not self.collection:
                least, most = count_bounds(model, Place(self.keyspace, key), Selection(), attempt)
            if result is None:
                model.check(place, key, MISSING, attempt._replace(session=None))
                if not most:
                    raise Failure("wrong error", f"{place.name_of(key)} is no collection")
                return
            readable = model.readable(place, key, attempt)
            may_exist = any(each.may_be_present(attempt.during) for each in readable)
            if least and not may_exist and model.is_calm and attempt.is_acknowledged:
                raise Failure("wrong success", f"{place.name_of(key)} is only a collection")
            model.put(place, key, None, None, attempt)

        if world.caller.write(self.client, place, call, rule) is not None:
            require_quorum(world, self.keyspace)


@step(per_round=40)
class Get(KeyStep):
    """Reads a key with `get`, `get_record` or `get_pieces`."""

    is_read = True
    method: str = "get"

    @classmethod
    def draw(cls, rng, layout):
        method = rng.choice(("get", "get", "get_record", "get_pieces"))
        return cls(**draw_key(rng, layout, _ALL_KEYS), method=method)

    def run(self, world):
        def read(db, timeout):
            found = getattr(db, self.method)(self.key_bytes, timeout=timeout)
            if found is None or self.method == "get":
                return found
            return found.value if self.method == "get_record" else b"".join(found)

        seen, attempt = world.caller.read(
            self.client, self.place, lambda db, timeout: observe(lambda: read(db, timeout))
        )
        world.model.check(self.place, self.key_bytes, seen, attempt)


@step(per_round=10)
class GetTtl(KeyStep):
    is_read = True

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_key(rng, layout, _ALL_KEYS))

    def run(self, world):
        left, attempt = world.caller.read(
            self.client, self.place, lambda db, timeout: db.ttl(self.key_bytes, timeout=timeout)
        )
        if left is None:
            seen = MISSING
        elif left == math.inf:
            seen = Observation(True, expiry=NEVER)
        else:
            start, end = attempt.during
            seen = Observation(True, expiry=Interval(start + left - CLOCK_LAG_S, end + left + 0.05))
        world.model.check(self.place, self.key_bytes, seen, attempt)


@step(per_round=10)
class Touch(KeyStep):
    ttl: float | None = None

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_key(rng, layout, _ALL_KEYS), ttl=values.draw_ttl(rng))

    def is_possible(self, layout):
        return super().is_possible(layout) and bool(
            self.ttl or all(each.ttl for each in layout.recent_settings(self.keyspace))
        )

    def run(self, world):
        def rule(found, attempt):
            found = found if attempt.is_acknowledged else None
            world.model.touch(self.place, self.key_bytes, self.ttl, found, attempt)

        world.caller.write(
            self.client,
            self.place,
            lambda db, timeout: db.touch(self.key_bytes, ttl=self.ttl, timeout=timeout),
            rule,
        )


@step(per_round=10)
class Update(KeyStep):
    """Replaces a value with one that depends on it, or deletes it. The newest sibling is kept."""

    tag: int = 0
    ttl: float | None = None
    deletes: bool = False
    touch_ttl: float | None = None
    """The TTL with which another client touches the key while the function runs."""

    @classmethod
    def draw(cls, rng, layout):
        tag, ttl, deletes = values.draw_tag(rng), values.draw_ttl(rng), rng.random() < 0.15
        fields = draw_key(rng, layout, _PLAIN_KEYS) | {"touch_ttl": None if tag % 3 else 7_200}
        return cls(**fields, tag=tag, ttl=ttl, deletes=deletes)

    def run(self, world):
        model, place, key = world.model, self.place, self.key_bytes
        changes, touched_at = [], []

        def change(old):
            if self.touch_ttl and old is not None and not world.layout.impaired:
                where = {"keyspace": self.keyspace, "collection": self.collection, "key": self.key}
                Touch(**where, client="b", ttl=self.touch_ttl).run(world)
                touched_at.append(time.time())
            new = None if self.deletes else b"u%d.%x" % (self.tag, zlib.crc32(old or b""))
            changes.append((old, new))
            return kvclient.DELETE if self.deletes else new

        def rule(result, attempt):
            (old, new), ttl = changes[-1], self.ttl or KEEP
            model.check(place, key, Observation.of(old), attempt, model.state(place, key).rivals)
            if touched_at and model.is_calm:  # The write keeps the expiry that the key has now.
                attempt = attempt._replace(during=Interval(touched_at[-1], attempt.during.end))
            model.put_with_context(place, key, new, ttl, attempt)
            if attempt.is_acknowledged and result != new:
                # The update met a sibling afterwards, or its own TTL has ended already.
                rivals = model.state(place, key).rivals
                model.check(place, key, Observation.of(result), attempt, rivals)
                if result is not None:
                    model.put_concurrently(place, key, result, ttl, attempt)

        def call(db, timeout):
            return db.update(key, change, merge=lambda each: each[0], ttl=self.ttl, timeout=timeout)

        world.caller.write(self.client, place, call, rule)


@step(per_round=4)
class Conflict(KeyStep):
    """Two clients put with the same context. Both values must survive until they are merged."""

    tag: int = 0
    merges: bool = False

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_key(rng, layout), tag=values.draw_tag(rng), merges=rng.random() < 0.5)

    def run(self, world):
        model = world.model
        first, second, merged = (b"c%d.%d" % (self.tag, number) for number in range(3))
        context = self._record(world)[0].merged
        self._put(world, self.client, first, context, model.put_with_context)
        self._put(world, "b", second, context, model.put_concurrently)
        world.check_for_hints()
        record, attempt = self._record(world)
        self._require(world, {first, second}, {each.value for each in record.siblings}, attempt)
        self._require(world, {first, second}, *self._merged_values(world))
        if self.merges or world.layout.may_keep_siblings(self.keyspace):
            self._put(world, self.client, merged, record.merged, model.put_with_context)

    def _require(self, world, expected, found, attempt):
        model, place, key = world.model, self.place, self.key_bytes
        state = model.state(place, key)
        is_lasting = not any(each.may_be_absent(attempt.during) for each in state.current)
        # After ten seconds the losing sibling may have moved to the conflict log.
        is_recent = attempt.during.end - state.past[-1][1] < 5
        if model.is_fresh(self.keyspace) and is_lasting and is_recent and expected - found:
            raise Failure("lost sibling", f"{place.name_of(key)} has {found}; expected {expected}")

    def _merged_values(self, world):
        """Return the values that a get passes to its merge function, and the get's attempt."""
        found = set()

        def get(db, timeout):
            db.get(self.key_bytes, merge=lambda each: found.update(each) or b"", timeout=timeout)
            return found

        return world.caller.read(self.client, self.place, get)

    def _record(self, world):
        return world.caller.read(
            self.client,
            self.place,
            lambda db, timeout: db.get_record(self.key_bytes, explain=True, timeout=timeout),
        )

    def _put(self, world, client, value, context, rule):
        world.caller.write(
            client,
            self.place,
            lambda db, timeout: db.put(self.key_bytes, value, context=context, timeout=timeout),
            lambda _, attempt: rule(self.place, self.key_bytes, value, None, attempt),
        )


@step(per_round=6)
class PutMany(DataStep):
    """Puts `count` keys that are numbered from `first` on, `stride` apart.

    Every second key has `own_ttl` as a TTL of its own, if that is set.
    """

    first: int = 0
    count: int
    stride: int = 1
    tag: int = 0
    size: int = 12
    ttl: float | None = None
    own_ttl: float | None = None

    @classmethod
    def draw(cls, rng, layout):
        count, size = rng.choice(((3, 70_000), (20, 5_000), (50, 0), (150, 12), (400, 100)))
        first, tag, ttl = rng.randrange(100), values.draw_tag(rng), values.draw_ttl(rng)
        fields = {**draw_place(rng, layout), "own_ttl": values.draw_ttl(rng)}
        return cls(**fields, first=first, count=count, tag=tag, size=size, ttl=ttl)

    def run(self, world):
        numbers = range(self.first, self.first + self.count * self.stride, self.stride)
        items = {
            values.entry_name(number).encode(): values.value_bytes(self.tag + number, self.size)
            for number in numbers
        }

        own_ttls = dict.fromkeys(list(items)[::2], self.own_ttl)
        rows = [
            (key, value, timedelta(seconds=ttl)) if (ttl := own_ttls.get(key)) else (key, value)
            for key, value in items.items()
        ]

        def rule(result, attempt):
            for key, outcome in applied_keys(items, result, attempt):
                world.model.put(self.place, key, items[key], own_ttls.get(key) or self.ttl, outcome)

        world.caller.write(
            self.client,
            self.place,
            lambda db, timeout: db.put_many(
                rows if self.own_ttl else items, ttl=self.ttl, timeout=timeout
            ),
            rule,
        )


@step(per_round=3)
class DeleteMany(DataStep):
    """Deletes `count` keys that are numbered from `first` on."""

    first: int = 0
    count: int

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_place(rng, layout), first=rng.randrange(100), count=rng.choice((3, 60)))

    def run(self, world):
        numbers = range(self.first, self.first + self.count)
        keys = [values.entry_name(number).encode() for number in numbers]

        def rule(result, attempt):
            for key, outcome in applied_keys(keys, result, attempt):
                world.model.put(self.place, key, None, None, outcome)

        world.caller.write(
            self.client, self.place, lambda db, timeout: db.delete_many(keys, timeout=timeout), rule
        )


@step(per_round=6)
class GetMany(DataStep):
    """Reads all named keys and `count` numbered ones."""

    is_read = True
    first: int = 0
    count: int = 0

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_place(rng, layout), first=rng.randrange(100), count=rng.choice((5, 300)))

    def run(self, world):
        numbered = map(values.entry_name, range(self.first, self.first + self.count))
        keys = [values.key_bytes(name) for name in (*_ALL_KEYS, *numbered)]

        def read(db, timeout):
            try:
                return [Observation.of(value) for value in db.get_many(keys, timeout=timeout)]
            except kvclient.PartialFailure as error:
                if not all(isinstance(e, kvclient.MultipleValues) for e in error.errors.values()):
                    raise next(
                        e
                        for e in error.errors.values()
                        if not isinstance(e, kvclient.MultipleValues)
                    ) from error
                return [
                    of_siblings(each) if key in error.errors else Observation.of(each)
                    for key, each in error.results.items()
                ]

        found, attempt = world.caller.read(self.client, self.place, read)
        for key, seen in zip(keys, found, strict=True):
            world.model.check(self.place, key, seen, attempt)


@step(per_round=2)
class Reconnect(Step):
    """Replaces a client with a new one, which may resume the session from its token."""

    client: str
    keeps_session: bool = False

    @classmethod
    def draw(cls, rng, layout):
        return cls(client=rng.choice(clients.NAMES[:-1]), keeps_session=rng.random() < 0.5)

    def run(self, world):
        world.clients.disconnect(self.client, keep_session=self.keeps_session)


@step()
class Sleep(Step):
    """Lets time pass, so that a TTL ends."""

    seconds: float

    def run(self, world):
        time.sleep(self.seconds)


@scenario()
def expiry(rng, layout):
    """A value expires, unless a touch has renewed it."""
    place = draw_place(rng, layout)
    expiring, renewed = ({**place, "key": key} for key in rng.sample(values.KEYS, 2))
    return [
        Put(**expiring, tag=values.draw_tag(rng), ttl=0.3),
        Put(**renewed, tag=values.draw_tag(rng), ttl=0.3),
        Touch(**renewed, ttl=3_600),
        Sleep(seconds=0.5),
        Get(**expiring),
        GetTtl(**renewed),
    ]
