"""Compares the kit's linearizability checker with a brute-force search, on random histories."""

from collections import Counter

import pytest

from kvclient.testing.linearizability import check_key
from kvclient.testing.linearizability.model import calls_of
from kvclient.testing.linearizability.search import Budget, find_dead_end
from tests.support.register_histories import (
    PLAIN,
    REGISTER,
    SEQUENCE,
    corrupt,
    is_linearizable,
    valid_history,
)

pytestmark = pytest.mark.slow

SHAPES = {
    "register": {"kinds": REGISTER},
    "repeated values": {"kinds": REGISTER, "values": ("a", "b")},
    "sequence": {"kinds": SEQUENCE},
    "plain": {"kinds": PLAIN},
    "everything": {"kinds": REGISTER + SEQUENCE + PLAIN, "values": ("1", "2", "7", "a", "b")},
}
HISTORIES = 400


@pytest.mark.parametrize("shape", SHAPES)
def test_checker_agrees_with_brute_force_on_small_histories(rng, shape):
    statuses = Counter()
    for _ in range(HISTORIES):
        ops = valid_history(
            rng,
            rng.randint(2, 10),
            workers=rng.randint(1, 4),
            failures=rng.choice([0, 0.3, 0.7]),
            **SHAPES[shape],
        )
        assert check_key(ops).is_linearizable, ops
        for _ in range(rng.randint(1, 3)):
            corrupt(rng, ops)

        result = check_key(ops)

        statuses[result.status] += 1
        assert result.status == ("linearizable" if is_linearizable(ops) else "violated"), ops
        exhaustive = find_dead_end(calls_of(ops), Budget(1 << 30))
        assert (exhaustive is None) == result.is_linearizable, ops
        if result.is_conclusive:
            shown = result.counterexample
            others = [op for op in ops if op.is_write and op not in shown]
            optional = [op for op in others if op.end in ("ok", "uncertain")]
            assert not is_linearizable(shown, optional), ops
    assert min(statuses["linearizable"], statuses["violated"]) > HISTORIES // 20


@pytest.mark.parametrize("kinds", [REGISTER, SEQUENCE], ids=["register", "sequence"])
def test_work_is_linear_for_a_long_history_with_many_uncertain_writes(rng, kinds):
    ops = valid_history(rng, 10_000, workers=12, kinds=kinds, failures=0.05)

    assert check_key(ops, max_steps=500 * len(ops)).is_linearizable


@pytest.mark.parametrize("kinds", [REGISTER, SEQUENCE], ids=["register", "sequence"])
def test_one_stale_read_in_a_long_history_gives_a_short_counterexample(rng, kinds):
    ops = valid_history(rng, 3_000, workers=12, kinds=kinds, failures=0.05)
    reads = [op for op in ops if op.f == "get_latest" and op.values]
    stale, old = reads[-20], reads[len(reads) // 2]
    stale.values, stale.version = old.values, old.version

    result = check_key(ops)

    assert (result.status, result.is_conclusive) == ("violated", True)
    assert stale in result.counterexample
    assert len(result.counterexample) <= 3
