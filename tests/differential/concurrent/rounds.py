"""Draws rounds, in which several clients send a few commands on the same new keys.

The commands come from the templates of the sequential test, with so few keys, members and values
that most of them conflict. Each round has a subject, which is either a command of the table or a
kind of command that all clients send. The subjects take turns, so none is left out.
"""

from __future__ import annotations

import hashlib
import random
import re
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from itertools import count
from typing import NamedTuple

from kvnode.redis.execution.table import all_commands
from tests.differential.families import FAMILY_OF
from tests.differential.family import one_of, row_of
from tests.differential.generator import TEMPLATES, Generator
from tests.differential.wire import Command

CLIENTS = 5
KEYED_COMMANDS = tuple(
    each.name.split()[0] for each in all_commands() if each.keys.first or each.keys.find
)
SCRIPTS = (
    b"return {redis.pcall('get', KEYS[1]), redis.pcall('get', KEYS[2])}",
    b"return {redis.call('type', KEYS[1]), redis.call('exists', KEYS[1], KEYS[2])}",
    b"return redis.pcall('set', KEYS[2], 1 + (tonumber(redis.pcall('get', KEYS[1])) or 0))",
    b"if redis.call('exists', KEYS[1]) == 1 then return redis.pcall('del', KEYS[1], KEYS[2]) end",
)
"""The scripts of EVAL and its variants. The first two only read."""
KINDS = (
    ("INCR key", "DECR key", "INCRBY key amount", "DECRBY key amount"),
    ("RPUSH key unique",),
    ("LPUSH key unique [unique unique]", "RPUSH key unique [unique unique]"),
    ("LPOP key", "RPOP key"),
    ("LPOP key [2]", "RPOP key [3]", "LMPOP 2 key key LEFT COUNT 2"),
    ("BLPOP key [key] 0.05", "BRPOP key 0.05", "RPUSH key unique [unique]"),
    ("HSET key unique value [member value]",),
    ("HINCRBY key unique amount", "HINCRBY key member amount"),
    ("HDEL key member [member]",),
    ("SADD key unique [member]",),
    ("SREM key member [member]",),
    ("ZADD key score unique [score member]",),
    ("ZREM key member [member]",),
    ("PFADD key member [member] [unique]",),
    ("SET key unique [EX seconds]",),
    ("INCR key", "SADD key member"),
    ("SADD key unique", "HSET key unique value", "ZADD key 1 unique", "RPUSH key unique"),
    ("COPY key key DB database REPLACE", "INCR key", "GETDEL key"),
)
"""Templates of commands that might share a latch, or be mistaken for such commands."""

_FILLS = (
    "SET key amount", "INCRBY key amount", "HSET key a 1 [b 2 c 3]", "SADD key a [b c]",
    "ZADD key score a [score b score c]", "RPUSH key a b [c a d e f]", "XADD key 1-* a 1",
    "PFADD key a [b]",
)  # fmt: skip
_READS = {
    "SET": "GET key", "INCRBY": "GET key", "HSET": "HGETALL key", "SADD": "SMEMBERS key",
    "ZADD": "ZRANGE key 0 -1 WITHSCORES", "RPUSH": "LRANGE key 0 -1", "XADD": "XRANGE key - +",
    "PFADD": "PFCOUNT key",
}  # fmt: skip
_TEMPLATES = {name: f"{name} {template}" for name, (_, template) in TEMPLATES.items()} | {
    "EVAL": "EVAL script 2 key key",
    "EVAL_RO": "EVAL_RO reader 2 key key",
    "EVALSHA": "EVALSHA sha 2 key key",
    "EVALSHA_RO": "EVALSHA_RO reader_sha 2 key key",
    "XTRIM": "XTRIM key MAXLEN length",
    "ZADD": "ZADD key [NX|XX|GT|LT] [CH] score member [score member]",
    "ZRANGE": "ZRANGE key index index [REV] [WITHSCORES]",
}
_SHAS = [hashlib.sha1(each).hexdigest().encode() for each in SCRIPTS]
_WORDS = {
    **{each: one_of(each.encode()) for each in ("key", *"abcdef")},
    "member": one_of(b"a", b"b", b"c"),
    "elements": one_of(b"d", b"e"),
    "value": one_of(b"1", b"25", b"7", b"x"),
    "amount": one_of(b"1", b"10", b"300", b"-7"),
    "float": one_of(b"1", b"2", b"0.5"),
    "index": one_of(b"0", b"0", b"1", b"2", b"-1", b"-1"),
    "number": one_of(b"1", b"2", b"3"),
    "sample_size": one_of(b"1", b"2", b"5"),
    "count": one_of(b"1000"),
    "two": one_of(b"2"),
    "timeout": one_of(b"0.03"),
    "position": one_of(b"0", b"1", b"3"),
    "script": one_of(*SCRIPTS),
    "reader": one_of(*SCRIPTS[:2]),
    "sha": one_of(*_SHAS),
    "reader_sha": one_of(*_SHAS[:2]),
}
_KEY_OF_A_TEMPLATE = re.compile(rb"key|[lsxz]\d|zl")
_ON_ANY_TYPE = FAMILY_OF["DEL"]


class Form(Enum):
    """How a client sends a group of commands."""

    PLAIN = auto()
    """As a pipeline. Several commands have the same single key, and each is atomic on its own."""
    MULTI = auto()
    SCRIPT = auto()
    WATCHED = auto()
    """The first command reads a key after WATCH, and the others follow in a transaction."""


class Group(NamedTuple):
    """Commands that a client sends together, and the database that it has selected."""

    form: Form
    commands: Sequence[Command]
    database: bytes = b"0"


class Round(NamedTuple):
    """The commands that prepare some keys, and the groups that each client then sends."""

    subject: str
    keys: Sequence[bytes]
    databases: Sequence[bytes]
    setup: Sequence[Command]
    programs: Sequence[Sequence[Group]]


def title_of(subject: str | tuple[str, ...]) -> str:
    return subject if isinstance(subject, str) else " | ".join(subject)


def keys_of(command: Command) -> list[bytes]:
    return row_of(command).keys.of(list(command))


class Rounds(Generator):
    """An endless sequence of rounds, of which any `len(SUBJECTS)` in a row have every subject."""

    SUBJECTS = (*KEYED_COMMANDS, *KINDS * 3)

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._subjects = rng.sample(self.SUBJECTS, len(self.SUBJECTS))
        self._numbers, self._uniques = count(), count()

    def __iter__(self) -> Iterator[Round]:
        return self

    def __next__(self) -> Round:
        rng, number = self._rng, next(self._numbers)
        subject = self._subjects[number % len(self._subjects)]
        is_kind = isinstance(subject, tuple)
        name = _name(subject[0]) if is_kind else subject
        self._keys = [b"%d:%c" % (number, each) for each in b"ABC"[: rng.choice((2, 2, 3))]]
        self._databases = (b"0", b"1") if name == "COPY" or rng.random() < 0.05 else (b"0",)
        # Redis defines ranges of members only if all scores are equal.
        self._scores = (b"0",) if "LEX" in name else (b"0", b"1", b"2", b"-1.5")
        own = [each for each in _FILLS if FAMILY_OF[_name(each)] is FAMILY_OF[name]]
        is_on_strings = name.startswith("EVAL") or is_kind
        self._fill = rng.choice(own or (_FILLS[:2] if is_on_strings else _FILLS))
        setup = [command for key in self._keys for command in self._setup(key)]
        draw = self._group_of_kind if is_kind else self._group_around
        programs = [[draw(subject) for _ in range(rng.choice((2, 3)))] for _ in range(CLIENTS)]
        if not is_kind and name != "WATCH":
            programs[0][0] = Group(Form.PLAIN, [self._command(_TEMPLATES[name])])
        rng.shuffle(programs)
        return Round(title_of(subject), self._keys, self._databases, setup, programs)

    def _setup(self, key: bytes) -> list[Command]:
        """Leave a key filled, with a TTL, absent, deleted, expired, or with another type."""
        fill, other = self._fill, self._rng.choice(_FILLS[:-1])
        former = self._rng.choice((fill, other))
        choices = (
            [fill], [fill, "EXPIRE key seconds"], [], [former, "DEL key"],
            [former, "PEXPIRE key 1"], ["SADD key a", "SREM key a"], [other],
        )  # fmt: skip
        (templates,) = self._rng.choices(choices, (8, 2, 3, 2, 2, 1, 1))
        return [self._command(each, key) for each in templates]

    def _group_of_kind(self, templates: Sequence[str]) -> Group:
        rng = self._rng
        template, database = rng.choice(templates), self.database()
        key = self._key() if rng.random() < 0.15 else None
        commands = [self._command(template, key) for _ in range(2 if key else 1)]
        return Group(Form.PLAIN, commands, database)

    def _group_around(self, subject: str) -> Group:
        rng, database = self._rng, self.database()
        form = Form.WATCHED if subject == "WATCH" else rng.choices(list(Form), (12, 3, 2, 2))[0]
        key = self._key() if rng.random() < 0.15 else None
        size = 1 if form is Form.PLAIN and not key else rng.choice((2, 2, 3))
        commands = [self._command(self._template_around(subject), key) for _ in range(size)]
        if form is Form.WATCHED:
            commands[0] = self._command(_READS[_name(self._fill)], key)
        if form is Form.SCRIPT and not all(map(_suits_a_script, commands)):
            form = Form.MULTI
        if form is Form.MULTI and len(self._databases) > 1:
            commands.insert(1, (b"SELECT", self.database()))
        return Group(form, commands, database)

    def _template_around(self, subject: str) -> str:
        """Draw the subject, or another command that is likely to conflict with it."""
        rng, chance = self._rng, self._rng.random()
        if chance < 0.35 and subject != "WATCH":
            return _TEMPLATES[subject]
        if chance > 0.97:  # Most commands on strings refuse a HyperLogLog, as the manual says.
            return rng.choice(_FILLS[2 if self._fill.startswith("PF") else 0 : -1])
        if chance > 0.85:
            return rng.choice((self._fill, "DEL key", _READS[_name(self._fill)]))
        family = _ON_ANY_TYPE if chance > 0.75 else FAMILY_OF[_name(self._fill)]
        names = [each for each in family.templates if each in KEYED_COMMANDS and "LEX" not in each]
        return _TEMPLATES[rng.choices(names, [TEMPLATES[each][0] for each in names])[0]]

    def _command(self, template: str, key: bytes | None = None) -> Command:
        family = FAMILY_OF[_name(template)]
        words = {**family.words, **_WORDS, "score": one_of(*self._scores)}
        self._family = family._replace(words=words)
        return tuple(
            key or self._key() if _KEY_OF_A_TEMPLATE.fullmatch(each) else each
            for each in self._arguments(template)
        )

    def _key(self) -> bytes:
        return self._rng.choice((self._keys[0], *self._keys))

    def _spelled(self, word: str) -> bytes:
        return word.encode()

    def unique(self) -> bytes:
        return b"u%d" % next(self._uniques)

    def database(self) -> bytes:
        return self._rng.choice(self._databases)


def _suits_a_script(command: Command) -> bool:
    """A script cannot block, run another script, or declare a key of another database."""
    return not (command[0].startswith((b"B", b"EVAL", b"XREAD")) or b"DB" in command)


def _name(template: str) -> str:
    return template.partition(" ")[0]
