"""Draws random Redis commands whose replies do not depend on timing.

Each command has a template in tests/differential/families, which describes its arguments. A
fraction of the commands is then made invalid. No reply depends on timing, for these reasons:

- An expiry is either in the past or hours away.
- No two relative TTLs are close to each other or to an absolute expiry time, so that EXPIRE's
  options GT and LT have the same result however long the run takes.
- A TTL of a millisecond occurs only as the last command of a batch, and the run then waits.
"""

from __future__ import annotations

import random
import re
from collections.abc import Collection, Iterator
from itertools import cycle
from typing import NamedTuple

from kvnode.core.constants import KEY_BYTES_MAX
from kvnode.core.settings import Limits
from kvnode.redis.commands import catalog
from kvnode.redis.execution.table import Availability, all_commands
from tests.differential.families import FAMILIES, FAMILY_OF
from tests.differential.wire import Command

TEMPLATES = {name: family.templates[name] for name, family in FAMILY_OF.items()}
_PART = re.compile(r"\[([^]]*)\](\??)|(\S+)")

DATABASES = (b"0", b"1", b"15")
KEYS = tuple(key for family in FAMILIES for key in family.keys)
JUNK = (
    b"", b"0", b"-1", b"abc", b"1.5", b" 1", b"01", b"+1", b"-0", b"1e3", b"NX", b"\xff",
    b"9223372036854775807", b"9223372036854775808", b"-9223372036854775808",
)  # fmt: skip
"""Arguments that are invalid in most places. None of them is a short TTL."""
ABSOLUTE_MS = tuple(4_000_000_000_000 + each for each in (0, 1, 499, 500, 999, 86_400_000))
"""Expiry times in 2096. All relative TTLs end earlier."""
_FAVORED_WEIGHT = 5
_TTL_STEP_S = 10_000
_VALUE_BYTES = Limits().value_bytes
_NUMBERS = (0, 1, -1, 7, 10, -300, 2**31, 2**53 + 1, 2**62, 2**63 - 1, -(2**63), 2**63)
_TEXTS = (
    b"", b"x", b"hello world", b"007", b" 1", b"1 ", b"-0", b"+5", b"1.5", b"3.0e3", b"\r\n",
    b"\x00", "é".encode(), b"\x00kvnode.",
)  # fmt: skip
_MEMBERS = (b"a", b"b", b"ab", b"n:1", b"1", b"-7", b"", b"\x00\xff\r\n", b"m" * 300)
_FLOATS = (b"0", b"1", b"-1.5", b"0.25", b"0.1", b"5.0e3", b".5", b"2.", b"inf", b"nan", b"1 ")
_PATTERNS = (
    b"*",
    b"*",
    b"a*",
    b"?",
    b"n:[12]",
    b"[^a]*",
    b"\\**",
    b"*b",
    b"[a-c]",
    b"a",
    b"[",
    b"",
)


def data_commands() -> list[str]:
    """Return the served commands that use the store, which the generator must cover."""
    assert catalog.GROUPS
    no_data = (Availability.LOCAL, Availability.REACHABLE)
    return [
        each.name.split()[0]
        for each in all_commands()
        if each.keys.first or each.availability not in no_data
        if each.name != "CONFIG SET"  # It changes the topology, and no data.
    ]


class Batch(NamedTuple):
    """Commands that one connection sends as a pipeline. They leave no transaction open.

    Attributes:
        ends_with_short_ttl: a key expires a millisecond after the last command.
    """

    commands: list[Command]
    ends_with_short_ttl: bool = False


class Generator:
    """Draws batches of commands. It draws the `favored` ones much more often."""

    def __init__(self, rng: random.Random, favored: Collection[str] = ()) -> None:
        self._rng = rng
        self._ttls = cycle(rng.sample(range(1, 100_000), 20_000))
        self._recent_key = KEYS[0]
        self._family = FAMILY_OF["DEL"]
        self._weights = [
            weight + _FAVORED_WEIGHT * (name in favored) for name, (weight, _) in TEMPLATES.items()
        ]

    def batch(self) -> Batch:
        rng = self._rng
        commands = self._commands(rng.choice((1, 1, 1, 2, 5, 20)))
        if rng.random() < 0.15:
            end = b"EXEC" if rng.random() < 0.9 else b"DISCARD"
            if rng.random() < 0.4:
                watched = self._recent_key
                commands.append((b"WATCH", watched))
                commands += [(b"SET", watched, b"1")] if rng.random() < 0.2 else []
            commands += [(b"MULTI",), *self._commands(rng.randrange(6)), (end,)]
            commands += self._commands(rng.randrange(2))
        if any(each[0].upper() == b"MULTI" for each in commands):
            commands.append((b"EXEC",))
        if rng.random() < 0.05:
            key = self._recent_key
            short = ((b"PEXPIRE", key, b"1"), (b"PSETEX", key, b"1", b"5"))
            return Batch([*commands, rng.choices(short, (3, 1))[0]], ends_with_short_ttl=True)
        return Batch(commands)

    def _commands(self, count: int) -> list[Command]:
        commands: list[Command] = []
        for name in self._rng.choices(list(TEMPLATES), self._weights, k=count):
            if name in ("DBSIZE", "RANDOMKEY"):
                # Redis counts an expired key until a command has looked at it.
                commands.append((b"EXISTS", *KEYS, *filter(None, JUNK)))
            self._family = FAMILY_OF[name]
            if self._family.keys and self._rng.random() < 0.05:
                # Otherwise a key that has taken another type would rarely return to its own.
                commands.append((b"DEL", self._rng.choice(self._family.keys)))
            words = [self._spelled(name), *self._arguments(TEMPLATES[name][1])]
            is_damaged = self._rng.random() < 0.1 and name not in self._family.undamaged
            command = tuple(self._damaged(words) if is_damaged else words)
            before, after = self._family.before.get(name), self._family.after.get(name)
            commands += filter(None, (before, command, after))
        return commands

    def _arguments(self, template: str) -> Iterator[bytes]:
        for choices, is_rare, word in _PART.findall(template):
            if word in self._family.words:
                drawn = self._family.words[word](self._rng)
                yield from (drawn,) if isinstance(drawn, bytes) else drawn
            elif word:
                yield getattr(self, word)() if word.islower() else self._spelled(word)
            elif self._rng.random() < (0.1 if is_rare else 0.5):
                yield from self._arguments(self._rng.choice(choices.split("|")))

    def _spelled(self, word: str) -> bytes:
        return self._rng.choice((word, word, word.lower(), word.title())).encode()

    def _damaged(self, words: list[bytes]) -> list[bytes]:
        """Drop the last argument, add one, or replace one."""
        how, junk = self._rng.randrange(4), self._rng.choice(JUNK)
        if how == 0 or len(words) == 1:
            return [*words, junk]
        if how == 1:
            return words[:-1]
        place = self._rng.randrange(1, len(words))
        return [*words[:place], junk, *words[place + 1 :]]

    # ---- the words of the templates --------------------------------------------------------------

    def key(self) -> bytes:
        """Draw one of the family's keys, or sometimes one that probably has another type."""
        rng, own = self._rng, self._family.keys
        if rng.random() < 0.005:
            return b"k" * (KEY_BYTES_MAX + 1)
        choices = own if own and rng.random() < 0.92 else KEYS
        if rng.random() < 0.5 or self._recent_key not in choices:
            self._recent_key = rng.choice(choices)
        return self._recent_key

    def member(self) -> bytes:
        return self._rng.choice(_MEMBERS)

    def sample_size(self) -> bytes:
        return b"%d" % self._rng.choice((0, 1, 2, 3, 100, -1, -2, -20))

    def value(self) -> bytes:
        rng, chance = self._rng, self._rng.random()
        if chance < 0.02:
            return rng.randbytes(rng.choice((70_000, 600_000, _VALUE_BYTES, _VALUE_BYTES + 1)))
        if chance < 0.1:
            return rng.randbytes(rng.randrange(300))
        return rng.choice(_TEXTS) if chance < 0.45 else self.amount()

    def amount(self) -> bytes:
        is_small = self._rng.random() < 0.8
        return b"%d" % (self._rng.randrange(-20, 100) if is_small else self._rng.choice(_NUMBERS))

    def float(self) -> bytes:
        return self._rng.choice(_FLOATS)

    def index(self) -> bytes:
        return b"%d" % self._rng.choice((0, 0, 1, 2, 3, 5, 40, 70_000, -1, -1, -2, -5, -100))

    def seconds(self) -> bytes:
        return self._expiry(_TTL_STEP_S * next(self._ttls))

    def ms(self) -> bytes:
        return self._expiry(1_000 * _TTL_STEP_S * next(self._ttls))

    def at(self) -> bytes:
        return self._expiry(self._rng.choice((*ABSOLUTE_MS, 1_000)) // 1_000)

    def ms_at(self) -> bytes:
        return self._expiry(self._rng.choice((*ABSOLUTE_MS, 1_000)))

    def _expiry(self, number: int) -> bytes:
        return b"%d" % (number if self._rng.random() < 0.9 else self._rng.choice((0, -5)))

    def database(self) -> bytes:
        return self._rng.choice((*DATABASES, b"0", b"0", b"16"))

    def pattern(self) -> bytes:
        return self._rng.choice(_PATTERNS)

    def count(self) -> bytes:
        return b"%d" % self._rng.choice((1, 3, 1_000, 1_000))

    def zero(self) -> bytes:
        return b"0"
