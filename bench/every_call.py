"""Times each data call of the Python client, Redis and the CLI, to find the costliest.

bench/every_call.toml lists the calls. A call's cost is its time, divided by that of a plain get or
put through the same interface. For a call on all members, the plain call also includes a `get_many`
or `put_many` of as many keys. It is timed beside each call, because the machine's speed varies.
"""

from __future__ import annotations

import itertools
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from bench import cluster
from bench.data_types import Connection
from bench.target import BenchError, Wanted
from kvclient import Client, Index

_CALLS = Path(__file__).with_suffix(".toml")
_PLAIN = {
    "python": ("db.get(K)", "db.put(K, VALUE)"),
    "redis": ("GET K", "SET K VALUE"),
    "cli": ("get K", "put K V"),
}
_BYTES_PER_MEMBER = 30
"""The string K grows with the number of members."""
_ALIASES = {"KEYS": "P", "PATTERN": "P", "DIR": "P", "FILE": "P"}
_FEW = 500
"""A larger key is not filled again after a call that changes one member."""
_TIMEOUT_S = 300
_numbers = itertools.count()


class _Keys:
    """The keys that the calls work on, all with the same number of members."""

    def __init__(self, db: Client, members: int, folder: Path) -> None:
        self._db, self._folder = db, folder
        self._members = [f"member-{number:05}" for number in range(members)]
        self._value = b"v" * (_BYTES_PER_MEMBER * members)
        self._filled: dict[str, str] = {}

    def prepare(self, call: str) -> dict[str, Any]:
        """Fill the keys that a call names, and return the meaning of each name."""
        named = {_ALIASES.get(word, word) for word in re.findall(r"\b[A-Z][A-Z0-9]*\b", call)}
        for name in named.intersection(("K", "N", "H", "S", "S2", "Z", "Z2", *"LXYCTP")):
            if name not in self._filled:
                self._filled[name] = key = _unused()
                self._fill(name, key)
        members, unused, prefix = self._members, _unused(), self._filled.get("P", "")
        member = members[(len(members) // 2 + next(_numbers)) % len(members)]
        return self._filled | {
            "D": unused, "M": member, "V": member.encode(), "VALUE": self._value,
            "MEMBERS": members, "KEYS": [prefix + each for each in members],
            "PAIRS": [word for each in members for word in (unused + each, "v")],
            "PATTERN": f"{prefix}*", "OUT": str(self._folder / unused),
            "DIR": str(self._folder / prefix), "FILE": str(self._folder / f"{prefix}.csv"),
        }  # fmt: skip

    def discard(self, call: str) -> None:
        """Let later calls have new keys in place of those that a call has changed."""
        for word in re.findall(r"\w+", call):
            self._filled.pop(_ALIASES.get(word, word), None)

    def _fill(self, name: str, key: str) -> None:
        db, members = self._db, self._members
        if name.endswith("2"):  # The second set has half of the first one's members.
            members = [each + "+" * (at % 2) for at, each in enumerate(members)]
        pairs = [(each, each.encode()) for each in members]
        fills: dict[str, Callable[[], object]] = {
            "K": lambda: db.put(key, self._value),
            "N": lambda: db.incr(key),
            "H": lambda: db.hash(key).update(pairs),
            "S": lambda: db.set(key).update(members),
            "Z": lambda: db.sorted_set(key).update(zip(members, itertools.count())),
            "L": lambda: db.list(key).extend(value for _, value in pairs),
            "Y": lambda: db.hyperloglog(key).update(members),
            "C": lambda: db.collection(key).put_many(pairs),
            "T": lambda: _table(db, key).put_many((each, {"tag": "t"}) for each in members),
            "P": lambda: self._fill_plain(key, pairs),
            "X": lambda: [
                db.run_commands([("XADD", key, f"{at}-1", "f", each)])
                for at, each in enumerate(members, 1)
            ],
        }
        fills[name[0]]()

    def _fill_plain(self, prefix: str, pairs: Sequence[tuple[str, bytes]]) -> None:
        self._db.put_many((prefix + name, value) for name, value in pairs)
        (self._folder / prefix).mkdir()
        for name, value in pairs:
            (self._folder / prefix / name).write_bytes(value)
        rows = (f"{prefix}{name},{name}\n" for name, _ in pairs)
        (self._folder / f"{prefix}.csv").write_text("key,value\n" + "".join(rows))


def _unused() -> str:
    return f"key{next(_numbers)}-"


def _table(db: Client, name: str) -> Any:
    return db.table(name, indexes={"tag": Index("tag")})


def _in_python(db: Client, call: str, names: dict[str, Any]) -> Callable[[], object]:
    handles: dict[str, Callable[[str], object]] = {
        "H": db.hash, "S": db.set, "S2": db.set, "Z": db.sorted_set, "L": db.list,
        "Y": db.hyperloglog, "C": db.collection, "T": partial(_table, db),
    }  # fmt: skip
    names |= {name: handle(names[name]) for name, handle in handles.items() if name in names}
    return partial(eval, compile(call, call, "eval"), {"db": db, **names})


def _words(call: str, names: dict[str, Any]) -> list[Any]:
    """Split a command into words, and replace the names among its arguments."""
    command, *arguments = shlex.split(call)
    meant = (names.get(word, word) for word in arguments)
    return [command, *(x for each in meant for x in (each if isinstance(each, list) else [each]))]


def _in_redis(redis: Connection, call: str, names: dict[str, Any]) -> Callable[[], object]:
    commands = [tuple(_words(each, names)) for each in call.split(" ; ")]
    return partial(redis.send, commands, len(commands))


def _in_cli(seeds: str, call: str, names: dict[str, Any]) -> Callable[[], object]:
    words = [Path(sys.executable).with_name("kvnode"), *_words(call, names), "--seeds", seeds]

    def run() -> None:
        if (ended := subprocess.run(words, capture_output=True, check=False)).returncode:
            raise BenchError(f"kvnode {call} failed: {ended.stderr.decode().strip()}")

    return run


def listed(only: str) -> Iterator[tuple[str, str, str]]:
    """Yield the interface, the group and the text of each call in which a pattern occurs."""
    for interface, groups in tomllib.loads(_CALLS.read_text()).items():
        for group, text in groups.items():
            for call in re.split(r"\n| \| ", text.strip()):
                if re.search(only, f"{interface} {group} {call}"):
                    yield interface, group, call


def measure(
    *,
    members: Sequence[int],
    only: str,
    rounds: int,
    parent: Path | None,
    report: Callable[[str], None],
) -> list[dict[str, Any]]:
    """Return a row for each call and size, with the highest cost first.

    Raises:
        BenchError: A node did not start, or a call failed.
    """
    rows = []
    with (
        cluster.started(Wanted(parent=parent)) as target,
        Client(target.where, timeout=_TIMEOUT_S) as db,
        closing(Connection(target.where.split(",")[0])) as redis,
        tempfile.TemporaryDirectory(dir=parent) as folder,
    ):
        redis.send([("PING",)])  # A node closes a connection that stays silent from the start.
        binders = {
            "python": partial(_in_python, db),
            "redis": partial(_in_redis, redis),
            "cli": partial(_in_cli, target.where),
        }

        def time_ms(keys: _Keys, interface: str, call: str) -> float:
            run = binders[interface](call, keys.prepare(call))
            began = time.perf_counter()
            run()
            return 1_000 * (time.perf_counter() - began)

        for count in members:
            keys, plain_keys = (_Keys(db, count, Path(folder)) for _ in range(2))
            for interface, group, call in listed(only):
                is_write, is_bulk = group.endswith("writes"), group.startswith("bulk")
                batch = "db.put_many((x, V) for x in KEYS)" if is_write else "db.get_many(KEYS)"
                if group.endswith("scans"):
                    redis.send([("FLUSHDB",)])
                    keys, plain_keys = (_Keys(db, count, Path(folder)) for _ in range(2))
                times, costs = [], []
                for _ in range(rounds):
                    plain_ms = time_ms(plain_keys, interface, _PLAIN[interface][is_write])
                    plain_ms += time_ms(plain_keys, "python", batch) if is_bulk else 0
                    times.append(time_ms(keys, interface, call))
                    costs.append(times[-1] / plain_ms)
                    if is_write and (is_bulk or count < _FEW or "K" in re.findall(r"\w+", call)):
                        keys.discard(call)
                ms, cost = (round(statistics.median(each), 1) for each in (times, costs))
                rows.append(
                    {"interface": interface, "call": call, "members": count, "ms": ms, "cost": cost}
                )
                report("  ".join(map(str, rows[-1].values())))
    return sorted(rows, key=lambda row: -row["cost"])
