"""The checker's index of replaced write ids agrees with kvnode.core.versions.duplicates."""

from __future__ import annotations

import random

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.versions.duplicates import (
    WriteIdentity,
    encode_replaced,
    identity_of,
    is_replaced_by,
)
from kvnode.core.versions.dvvset import Dot, Version
from kvnode.core.versions.hlc import Timestamp
from tests.sim.checks.stores import WriteOutcomes
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed

pytestmark = pytest.mark.slow

KEY, OTHER = encode_key("default", b"k"), encode_key("default", b"other")


def write_id(client: int, number: int) -> bytes:
    return client.to_bytes(8, "big") + number.to_bytes(8, "big")


def version(counter: int, write: WriteIdentity, extension: bytes) -> Version:
    return Version(
        Dot(1, counter), Timestamp(counter), write.write_id, 0, False, write.is_explicit, 0, 0,
        extension, 0, b"",
    )  # fmt: skip


def test_index_of_replaced_writes_matches_is_behind_on_each_version() -> None:
    for case in range(scaled(30, soak=1_000)):
        chance = random.Random(derive(run_seed(), f"names of writes {case}"))
        write_outcomes = WriteOutcomes()
        held: list[Version] = []
        names = [
            WriteIdentity(write_id(client, number), chance.random() < 0.3)
            for client in range(3)
            for number in range(6)
        ]
        for counter in range(1, 12):
            new = chance.choice(names)
            replaced = chance.sample(names, chance.randrange(4))
            older = [each.extension for each in chance.sample(held, min(len(held), 2))]
            held.append(version(counter, new, encode_replaced(new, replaced, older)))
            write_outcomes.note_version(KEY, held[-1])
            write_outcomes.note_version(KEY, chance.choice(held))

        for name in names:
            reported = {
                each.dot: each.write_id
                for each in held
                if is_replaced_by(name, identity_of(each), each.extension)
            }
            assert write_outcomes.ahead_of(KEY, name) == reported
            assert write_outcomes.ahead_of(OTHER, name) == {}
