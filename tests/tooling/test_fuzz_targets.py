"""Every fuzzing harness runs on its seeds and on a few fixed mutations of them, without atheris."""

from __future__ import annotations

import importlib
import random

import pytest

from tests.soak.fuzz import TARGETS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", TARGETS)
def test_a_fuzzing_harness_accepts_its_seeds_and_mutations_of_them(name):
    target = importlib.import_module(f"tests.soak.fuzz.targets.{name}")
    seeds, chance = target.seeds(), random.Random(name)
    assert seeds
    target.check(b"")
    for seed in seeds:
        target.check(seed)
        for _ in range(5):
            at = chance.randrange(len(seed))
            target.check(seed[:at])
            target.check(seed[:at] + chance.randbytes(1) + seed[at + 1 :])
