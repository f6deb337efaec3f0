"""Steps that increment, set and read counters."""

from __future__ import annotations

from tests.model import values
from tests.model.reference.counters import increment
from tests.model.reference.versions import MISSING, Observation
from tests.model.steps.base import KeyStep, draw_key, scenario, step
from tests.model.steps.keys import GetTtl, Sleep


@step(per_round=20)
class Increment(KeyStep):
    """Calls `incr`, or `decr` if the amount is negative and there is no TTL."""

    by: int = 1
    ttl: float | None = None

    @classmethod
    def draw(cls, rng, layout):
        by = rng.choice((1, 1, 7, 1_000, -3, 2**40))
        return cls(**draw_key(rng, layout, values.COUNTERS), by=by, ttl=values.draw_ttl(rng))

    def run(self, world):
        def call(db, timeout):
            if self.by < 0:
                return db.decr(self.key_bytes, -self.by, ttl=self.ttl, timeout=timeout)
            return db.incr(self.key_bytes, self.by, ttl=self.ttl, timeout=timeout)

        def rule(answer, attempt):
            if not attempt.is_acknowledged:
                # This client would send the uncertain amount again with any later increment, even
                # after the model has seen that it did not count.
                world.clients.disconnect(self.client, keep_session=True)
                answer = None
            increment(world.model, self.place, self.key_bytes, self.by, self.ttl, answer, attempt)

        world.caller.write(self.client, self.place, call, rule)


@step(per_round=3)
class SetCounter(KeyStep):
    """Puts a number, from which the counter continues."""

    number: int
    ttl: float | None = None

    @classmethod
    def draw(cls, rng, layout):
        number, ttl = rng.randrange(-50, 1_000), values.draw_ttl(rng)
        return cls(**draw_key(rng, layout, values.COUNTERS), number=number, ttl=ttl)

    def run(self, world):
        key, value = self.key_bytes, b"%d" % self.number
        world.caller.write(
            self.client,
            self.place,
            lambda db, timeout: db.put(key, value, ttl=self.ttl, timeout=timeout),
            lambda _, attempt: world.model.put(self.place, key, value, self.ttl, attempt),
        )


@step(per_round=10)
class GetCount(KeyStep):
    is_read = True

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_key(rng, layout, values.COUNTERS))

    def is_possible(self, layout):
        # `get_count` raises MultipleValues for concurrent puts, which `Get` knows how to check.
        return super().is_possible(layout) and not layout.may_keep_siblings(self.keyspace)

    def run(self, world):
        key = self.key_bytes
        count, attempt = world.caller.read(
            self.client, self.place, lambda db, timeout: db.get_count(key, timeout=timeout)
        )
        versions = world.model.readable(self.place, key, attempt)
        if count or not any(each.explains(MISSING, attempt.during) for each in versions):
            world.model.check(self.place, key, Observation.of(b"%d" % count), attempt)


@scenario()
def rate_limit(rng, layout):
    """A counter's window ends, and further increments start the next one."""
    counter = draw_key(rng, layout, values.COUNTERS)
    return [
        SetCounter(**counter, number=5, ttl=0.3),
        Increment(**counter),
        Sleep(seconds=0.5),
        Increment(**counter, by=-1),
        Increment(**counter, ttl=3_600),
        GetTtl(**counter),
    ]
