"""Sends the same commands to kvnode and to Redis, and compares the replies."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing

from tests.differential import differences
from tests.differential.families import FAMILIES, FAMILY_OF
from tests.differential.family import Case, Effect, row_of
from tests.differential.generator import ABSOLUTE_MS, DATABASES, Batch, Generator
from tests.differential.wire import Command, Connection, Reply, brief

_QUEUED, _OK = Reply("+", b"QUEUED"), Reply("+", b"OK")
_MS_PER_UNIT = {b"TTL": 1_000, b"PTTL": 1, b"EXPIRETIME": 1_000, b"PEXPIRETIME": 1}
_SHORT_TTL_WAIT_S = 0.02
_REPORTED_COMMANDS = 30


def final_replies(commands: Sequence[Command], replies: Sequence[Reply]) -> list[Reply]:
    """Move the replies of a transaction from its EXEC to the commands that were queued."""
    final, queued = list(replies), []
    for place, (command, reply) in enumerate(zip(commands, replies, strict=True)):
        name = command[0].upper()
        if reply == _QUEUED:
            queued.append(place)
        elif name == b"MULTI" and reply == _OK:
            queued = []
        elif name == b"EXEC" and reply.kind == "*" and reply.value is not None:
            for earlier, result in zip(queued, reply.value, strict=True):
                final[earlier] = result
            final[place] = Reply("*", ())
    return final


def with_replies_of_redis(
    cases: list[Case], send: Callable[[list[Command]], list[Reply]]
) -> list[Case]:
    """Send Redis the commands that kvnode has not refused, with their probes and mirrors."""
    commands: list[Command] = []
    places: dict[int, tuple[int, bool]] = {}
    for number, case in enumerate(cases):
        if differences.find(case) is None:
            family = FAMILY_OF[name := case.name.decode()]
            if probe := family.probes.get(name):
                first, *rest = probe.encode().split()
                commands.append((first, *(case.command[1:2] or (b"",)), *rest))
            places[number] = len(commands), bool(probe)
            mirror = None if case.kvnode.kind in "+-" else family.mirrors.get(name)
            commands.append(mirror(case) if mirror else case.command)
    replies = final_replies(commands, send(commands))
    for number, (place, has_probe) in places.items():
        before = replies[place - 1].value if has_probe else None
        cases[number] = cases[number]._replace(redis=replies[place], before=before)
    return cases


def is_same(case: Case, elapsed_s: float) -> bool:
    """Return whether two replies agree, apart from what Redis itself leaves open."""
    ours, theirs, name = case.kvnode, case.redis, case.name
    if ours == theirs or ours.kind in "+-" or theirs.kind in "+-":
        return ours == theirs
    if name in _MS_PER_UNIT:
        return _is_same_time(name, int(ours.value), int(theirs.value), elapsed_s)
    comparator = FAMILY_OF[name.decode()].comparators.get(name.decode())
    return comparator is not None and comparator(case)


def _is_same_time(name: bytes, ours: int, theirs: int, elapsed_s: float) -> bool:
    """Allow for the time between the two servers' commands, unless the expiry is absolute."""
    unit = _MS_PER_UNIT[name]
    is_absolute = name.endswith(b"TIME") and theirs * unit >= ABSOLUTE_MS[0]
    if min(ours, theirs) < 0 or is_absolute:
        return False
    return abs(ours - theirs) <= 1 + 1_000 * elapsed_s / unit


class Comparison:
    """One client of kvnode and of Redis. It changes between the nodes, and between RESP 2 and 3.

    Attributes:
        compared: how many replies were equal, by command name and by whether they were errors.
        tolerated: how often a documented difference occurred, by its subject.
    """

    def __init__(self, stack: ExitStack, nodes: Sequence[str], redis: str) -> None:
        self._pairs: list[tuple[Connection, Connection]] = []
        for node in nodes:
            for protocol in (b"2", b"3"):
                ours, theirs = (stack.enter_context(closing(Connection(a))) for a in (node, redis))
                assert ours(b"HELLO", protocol).kind == theirs(b"HELLO", protocol).kind != "-"
                self._pairs.append((ours, theirs))
        self._history: list[tuple[int, Case]] = []
        self._began = time.monotonic()
        self.compared: Counter[tuple[str, bool]] = Counter()
        self.tolerated: Counter[str] = Counter()

    def run(self, rng: random.Random, batches: int, favored: Sequence[str] = ()) -> None:
        """Compare a sequence that begins with empty databases, and then the data that it leaves."""
        generator = Generator(rng, favored)
        self._flush()
        for _ in range(batches):
            pair = rng.randrange(len(self._pairs))
            self.send(pair, generator.batch())
            if rng.random() < 0.01:
                self._compare_scan(pair, (b"MATCH", generator.pattern(), b"COUNT", b"2"))
        for database in DATABASES:
            self.send(0, Batch([(b"SELECT", database)]))
            for key in self._compare_scan(0, ()):
                lines = [line.encode().split() for each in FAMILIES for line in each.contents]
                reads = [tuple(key if w == b"key" else w for w in line) for line in lines]
                self.send(0, Batch(reads))

    def send(self, pair: int, batch: Batch) -> None:
        """Send a batch through one pair of connections. Raises: AssertionError."""
        ours, theirs = self._pairs[pair]
        replies = final_replies(batch.commands, ours.pipeline(batch.commands))
        answered = list(zip(batch.commands, replies, strict=True))
        cases = [Case(command, reply, answered) for command, reply in answered]
        for case in with_replies_of_redis(cases, theirs.pipeline):
            self._history.append((pair, case))
            if case.redis is not None and is_same(case, time.monotonic() - self._began):
                self.compared[case.name.decode(), case.kvnode.is_error] += 1
                continue
            difference = differences.find(case._replace(history=[c for _, c in self._history]))
            assert difference, self._report(case)
            self.tolerated[difference.subject] += 1
            if difference.effect is Effect.DATA:
                self._flush()
                return
        if batch.ends_with_short_ttl:
            time.sleep(_SHORT_TTL_WAIT_S)

    def _compare_scan(self, pair: int, options: Command) -> list[bytes]:
        """Follow SCAN's cursors to the end on both servers, and return the keys."""
        found = []
        for connection in self._pairs[pair]:
            cursor, keys = None, []
            while cursor != b"0":
                reply = connection(b"SCAN", cursor or b"0", *options)
                assert not reply.is_error, reply
                cursor = reply.value[0].value
                keys += [each.value for each in reply.value[1].value]
            found.append(keys)
        # Only Redis may return a key twice.
        assert sorted(found[0]) == sorted({*found[1]}), f"SCAN {brief(options)} found other keys"
        return sorted(found[0])

    def _report(self, case: Case) -> str:
        """Describe a difference, after the latest commands that used the same keys."""
        keys = {*row_of(case.command).keys.of(list(case.command))}
        lines = [
            f"connection {pair}: {brief(each.command)} -> {each.kvnode}"
            for pair, each in self._history
            if not keys or keys.intersection(each.command[1:])
        ]
        return "\n".join([*lines[-_REPORTED_COMMANDS:], f"but Redis replied {case.redis}"])

    def _flush(self) -> None:
        assert [each(b"FLUSHALL") for each in self._pairs[0]] == [_OK, _OK]
        self._history.clear()
        self._began = time.monotonic()
