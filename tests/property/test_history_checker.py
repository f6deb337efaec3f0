"""Tests that kvclient.testing.checks accepts every correct history and finds planted errors.

The store here models the guarantees, not kvnode's implementation. Replicas hold sets of versions
that list the versions they cover, and gossip merges them. A session's read includes everything that
the session has seen. A strict keyspace has one replica. An uncertain write takes effect
immediately, later or never. A plain write replaces older writes, as it would with synchronised
clocks.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, field

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from kvclient import errors
from kvclient.testing.checks import Kind, Verdict, check
from kvclient.testing.history import DEFAULT, Op, Recorder

pytestmark = pytest.mark.slow

WORKERS = 3
KEYS = ("a", "b")
SEEDS = st.integers(0, 2**32)
LOOSE = (DEFAULT, "timed")
"""The keyspaces in which a read may miss the writes of other clients."""
STRICT = ("strict", "strict-kept")
KEPT = ("kept", "strict-kept")


@dataclass(frozen=True)
class Version:
    """One write, with the numbers of the writes that it covers."""

    number: int
    rank: float
    value: str | None
    covers: frozenset[int]


@dataclass
class Replica:
    """The versions of one key that a replica or session has."""

    versions: dict[int, Version] = field(default_factory=dict)

    def add(self, *versions: Version) -> None:
        self.versions |= {version.number: version for version in versions}

    def live(self) -> list[Version]:
        """Return the versions that no other covers, with the winner last."""
        covered = {n for version in self.versions.values() for n in version.covers}
        left = [version for n, version in self.versions.items() if n not in covered]
        return sorted(left, key=lambda version: version.rank)

    def known(self) -> frozenset[int]:
        """Return the writes that a context from here covers: these versions and all they
        replaced.
        """
        return frozenset(self.versions).union(*(v.covers for v in self.versions.values()))


class Model:
    """A correct store and its clients, driven by a seeded random generator."""

    def __init__(self, seed: int, keyspace: str, *, steps: int = 40) -> None:
        self.rng = random.Random(seed)
        self.recorder = Recorder(now=map(float, itertools.count()).__next__)
        self.keyspace = keyspace
        self.is_strict = keyspace in STRICT
        count = 1 if self.is_strict else 3
        self.replicas = {key: [Replica() for _ in range(count)] for key in KEYS}
        self.sessions = {key: [Replica() for _ in range(WORKERS)] for key in KEYS}
        self.late: list[tuple[str, Version]] = []
        self.running: dict[int, tuple[Op, str, Version | None, str]] = {}
        self.contexts: dict[tuple[int, str], tuple[int, frozenset[int]]] = {}
        for _ in range(steps):
            self.step()
        for worker in list(self.running):
            self.end(worker)
        self.converge()

    def step(self) -> None:
        worker = self.rng.randrange(WORKERS)
        if worker in self.running:
            self.end(worker)
        else:
            self.begin(worker)
        if self.late and self.rng.random() < 0.3 and not self.is_strict:
            key, version = self.late.pop()
            self.rng.choice(self.replicas[key]).add(version)
        if self.rng.random() < 0.3:
            self.gossip(self.rng.choice(KEYS))

    def gossip(self, key: str) -> None:
        one, other = self.rng.choices(self.replicas[key], k=2)
        other.add(*one.versions.values())

    def begin(self, worker: int) -> None:
        f, key = self.rng.choice(["put", "put", "get", "get", "delete"]), self.rng.choice(KEYS)
        number = len(self.recorder.history.ops)
        value = f"v{number}" if f == "put" else None
        context = None
        covers = self.sessions[key][worker].known()
        if f == "put" and self.rng.random() < 0.3 and self.keyspace not in ("strict", "timed"):
            context, covers = self.contexts.get((worker, key), (None, covers))
        op = self.recorder.invoke(
            worker, f, key, value=value, keyspace=self.keyspace, context=context
        )
        version = None if f == "get" else Version(number, number, value, covers)
        how = self.rng.choice(["ok"] * 6 + ["uncertain", "uncertain", "refused"])
        takes_effect = how == "ok" or (how == "uncertain" and self.rng.random() < 0.5)
        if version is not None and takes_effect and self.keyspace not in LOOSE:
            self.apply(key, version, context)  # Apply at the start, so that writes have one order.
        self.running[worker] = op, key, version, how

    def apply(self, key: str, version: Version, context: int | None) -> Version:
        replica = self.rng.choice(self.replicas[key])
        if context is None and self.keyspace not in KEPT:
            older = {number for number in replica.known() if number < version.number}
            covers = version.covers | (replica.known() if self.is_strict else older)
            version = Version(version.number, version.rank, version.value, covers)
        replica.add(version)
        return version

    def end(self, worker: int) -> None:
        op, key, version, how = self.running.pop(worker)
        if how == "refused":
            self.recorder.failed(op, errors.Unavailable("no"))
        elif version is None:
            self.read(worker, op, key)
        elif how == "uncertain":
            self.late.append((key, version))
            self.recorder.failed(op, errors.Uncertain("late"))
        else:
            if self.keyspace in LOOSE:
                version = self.apply(key, version, op.context)
            else:
                held = [r.versions.get(version.number) for r in self.replicas[key]]
                version = next(one for one in held if one is not None)
            self.sessions[key][worker].add(version, *self.covered_by(key, version))
            self.recorder.ok(op)

    def covered_by(self, key: str, version: Version) -> list[Version]:
        places = [*self.replicas[key], *self.sessions[key]]
        held = {n: v for place in places for n, v in place.versions.items()}
        return [held[n] for n in sorted(version.covers) if n in held]

    def read(self, worker: int, op: Op, key: str) -> None:
        session, replica = self.sessions[key][worker], self.rng.choice(self.replicas[key])
        seen = Replica(dict(replica.versions))
        seen.add(*session.versions.values())
        session.add(*seen.versions.values())
        self.contexts[worker, key] = op.op, seen.known()
        self.answer(op, seen)

    def answer(self, op: Op, seen: Replica) -> None:
        live = seen.live()
        if self.keyspace in KEPT:
            values = [version.value for version in live if version.value is not None]
        else:
            values = [version.value for version in live[-1:] if version.value is not None]
        self.recorder.ok(op, values)

    def converge(self) -> None:
        self.recorder.final()
        for key in KEYS:
            self.answer(self.final_read(key), self.whole(key))

    def whole(self, key: str) -> Replica:
        """Return the merge of all replicas of a key."""
        everywhere = Replica()
        for replica in self.replicas[key]:
            everywhere.add(*replica.versions.values())
        return everywhere

    def final_read(self, key: str) -> Op:
        return self.recorder.invoke(99, "get", key, keyspace=self.keyspace)

    def verdict(self) -> Verdict:
        return check(self.recorder.history, strict=STRICT, siblings=KEPT, timed=["timed"])


@pytest.mark.parametrize("keyspace", [*LOOSE, "strict", "kept", "strict-kept"])
@given(seed=SEEDS)
def test_correct_history_has_no_findings(keyspace: str, seed: int) -> None:
    assert Model(seed, keyspace).verdict().findings == ()


def plant(model: Model, key: str, *values: str) -> list[Kind]:
    """Add a final read that returns these values, and return the kinds of the findings."""
    model.recorder.ok(model.final_read(key), values)
    return [finding.kind for finding in model.verdict().findings]


@pytest.mark.parametrize("keyspace", [DEFAULT, "strict", "kept"])
@given(seed=SEEDS)
def test_a_lost_write_is_found_in_any_history(keyspace: str, seed: int) -> None:
    model = Model(seed, keyspace)
    put = model.recorder.invoke(0, "put", "fresh", value="x", keyspace=keyspace)
    put.invoked, put.ended, put.end = -2, -1, "ok"
    assert plant(model, "fresh") == [Kind.LOST]


@pytest.mark.parametrize("keyspace", [DEFAULT, "strict", "kept"])
@given(seed=SEEDS)
def test_any_value_that_its_own_writer_replaced_is_found(keyspace: str, seed: int) -> None:
    model = Model(seed, keyspace)
    writes = [op for op in acknowledged(model) if op.context is None]
    replaced = [
        old for old in writes for new in writes
        if old.value and (old.key, old.worker) == (new.key, new.worker) and old.ended < new.invoked
    ]  # fmt: skip
    assume(replaced)
    old = model.rng.choice(replaced)
    assert set(plant(model, old.key, str(old.value))) & {Kind.ZOMBIE, Kind.LOST}


@pytest.mark.parametrize("keyspace", [DEFAULT, "strict", "kept"])
@given(seed=SEEDS)
def test_any_write_that_was_not_applied_is_found_when_it_is_read(keyspace: str, seed: int) -> None:
    model = Model(seed, keyspace)
    refused = [op for op in model.recorder.history.ops if op.end == "not_applied" and op.value]
    assume(refused)
    op = model.rng.choice(refused)
    assert Kind.PHANTOM in plant(model, op.key, str(op.value))


@given(seed=SEEDS)
def test_overwritten_value_is_found_in_a_strict_keyspace(
    seed: int,
) -> None:
    model = Model(seed, "strict")
    replaced = [
        old for old in model.recorder.history.ops for new in acknowledged(model)
        if old.value and old.key == new.key and old.ended < new.invoked
        and old.end in ("ok", "uncertain")
    ]  # fmt: skip
    assume(replaced)
    old = model.rng.choice(replaced)
    assert set(plant(model, old.key, str(old.value))) & {Kind.ZOMBIE, Kind.LOST}


@given(seed=SEEDS)
def test_overwritten_value_in_a_final_read_is_found_in_a_timed_keyspace(seed: int) -> None:
    model = Model(seed, "timed")
    replaced = [
        old for old in model.recorder.history.ops for new in acknowledged(model)
        if old.value and old.key == new.key and old.ended < new.invoked
        and old.end in ("ok", "uncertain")
    ]  # fmt: skip
    assume(replaced)
    old = model.rng.choice(replaced)
    assert set(plant(model, old.key, str(old.value))) & {Kind.ZOMBIE, Kind.LOST}


@given(seed=SEEDS)
def test_any_sibling_that_is_missing_is_found(seed: int) -> None:
    model = Model(seed, "kept")
    ops = model.recorder.history.ops
    live = {key: [v for v in model.whole(key).live() if v.value is not None] for key in KEYS}
    there = [
        (key, v) for key in KEYS for v in live[key]
        if ops[v.number].end == "ok" and not may_be_deleted(ops, ops[v.number])
    ]  # fmt: skip
    assume(there)
    key, lost = model.rng.choice(there)
    assert Kind.LOST in plant(model, key, *[str(v.value) for v in live[key] if v is not lost])


def acknowledged(model: Model) -> list[Op]:
    return [op for op in model.recorder.history.ops if op.is_write and op.end == "ok"]


def may_be_deleted(ops: list[Op], put: Op) -> bool:
    return any(op.f == "delete" and op.key == put.key and op.ended > put.invoked for op in ops)
