"""Transactions and scripts that write keys of several types in one commit."""

from __future__ import annotations

import time
from dataclasses import dataclass

import kvclient
from tests.model import values
from tests.model.reference.counters import increment
from tests.model.reference.failure import Failure
from tests.model.reference.typed import UNWRITTEN, after_write
from tests.model.steps.base import step
from tests.model.steps.typed import KEYS, TypedWrite, draw_typed_key
from tests.model.typed_keys import compare_typed_key
from tests.support.clients.resp import Error

_HASH, _, _ZSET, _LIST, _ = map(values.key_bytes, KEYS)
_TTL_S = 7_200


@dataclass(frozen=True, kw_only=True)
class Run(TypedWrite):
    """Increments and renews the counter `key`, and changes a hash, a sorted set and a list."""

    key: str = values.COUNTERS[0]
    by: int = 1

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_typed_key(rng, layout, values.COUNTERS), by=rng.choice((1, 7, -3)))

    def send(self, send, commands):
        """Run the commands together, and return their replies."""
        raise NotImplementedError

    def run_on(self, world, node):
        model, counter, writer = world.model, self.key_bytes, (node, self.keyspace, self.key)
        if writer in world.uncertain_writers or not self.may_decide(world):
            return  # As for RedisIncrement, and for a pop.
        typed = model.typed[self.keyspace]
        had = {x: typed.setdefault(x, UNWRITTEN).contents or {} for x in (_HASH, _ZSET, _LIST)}
        pushed = [b"%d/%d" % (each, time.time_ns()) for each in range(3)]
        items, score = [*had[_LIST], *pushed], b"%d" % (int(had[_ZSET].get(b"m3", 0)) + self.by)
        changes = {
            _HASH: {b"m2": b"%d" % self.by},
            _ZSET: {b"m3": score},
            _LIST: dict.fromkeys(pushed, b"") | dict.fromkeys(items[:2]),
        }
        typed_replies = [
            (("HSET", _HASH, b"m2", self.by), int(b"m2" not in had[_HASH])),
            (("ZINCRBY", _ZSET, self.by, b"m3"), score),
            (("RPUSH", _LIST, *pushed), len(items)),
            (("LPOP", _LIST), items[0]),
            (("LTRIM", _LIST, 1, -1), b"OK"),
            (("LLEN", _LIST), len(items) - 2),
        ]
        commands = [("INCRBY", counter, self.by), ("EXPIRE", counter, _TTL_S)]
        commands += [command for command, _ in typed_replies]

        def rule(replies, attempt):
            is_acknowledged = attempt.is_acknowledged
            if not is_acknowledged:
                world.uncertain_writers.add(writer)
            count, found = (replies[0], replies[1] == 1) if is_acknowledged else (None, None)
            increment(model, self.place, counter, self.by, None, count, attempt)
            model.touch(self.place, counter, _TTL_S, found, attempt)
            is_exact = is_acknowledged and model.is_typed_write_exact(self.keyspace)
            for key, changed in changes.items():
                typed[key] = after_write(typed[key], changed, attempt.during.end, is_exact=is_exact)
            for place, ((name, key, *_), expected) in enumerate(typed_replies, 2):
                if typed[key].contents is not None and (reply := replies[place]) != expected:
                    raise Failure("wrong reply", f"{name} returned {reply!r}, not {expected!r}")
            world.notes["runs acknowledged"] += is_acknowledged

        world.redis.write(node, self.place, lambda send, _: self.send(send, commands), rule)
        for key in changes:
            compare_typed_key(world, node, self.keyspace, key)


@step(per_round=3, is_interleaved=True)
class Transaction(Run):
    """Sends the commands between MULTI and EXEC."""

    def send(self, send, commands):
        for command in [("MULTI",), *commands]:
            send(*command)
        replies = send("EXEC")
        for reply in replies:
            if isinstance(reply, Error):  # As in Redis, the other commands have run.
                if reply.code in ("ERR", "WRONGTYPE"):
                    raise Failure("wrong reply", f"a command of EXEC failed with {reply.text}")
                raise kvclient.Uncertain(reply.text)
        return replies


@step(per_round=3, is_interleaved=True)
class Script(Run):
    """Sends the commands as one script."""

    def send(self, send, commands):
        keys, arguments, calls = [*dict.fromkeys(each[1] for each in commands)], [], []
        for name, key, *rest in commands:
            words = [f"'{name}'", f"KEYS[{keys.index(key) + 1}]"]
            words += [f"ARGV[{len(arguments) + 1 + at}]" for at in range(len(rest))]
            arguments += rest
            calls.append(f"redis.call({', '.join(words)})")
        return send("EVAL", f"return {{{', '.join(calls)}}}", len(keys), *keys, *arguments)
