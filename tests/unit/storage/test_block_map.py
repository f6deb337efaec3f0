"""The sorted map of the memory engine, compared with a dictionary."""

import random

import pytest

from kvnode.storage import block_map
from kvnode.storage.block_map import BlockMap


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_the_map_equals_a_dictionary_while_its_blocks_split_and_join(seed, monkeypatch):
    monkeypatch.setattr(block_map, "BLOCK_KEYS", 8)
    chance, found, model = random.Random(seed), BlockMap(), {}
    keys = [b"%03d" % number for number in range(150)]
    for step in range(3_000):
        key, end = chance.choice(keys), chance.choice([*keys, None])
        inside = sorted(pair for pair in model.items() if key <= pair[0] < (end or b"z"))
        assert [*found.pairs(key, end)] == inside
        assert [*found.pairs(key, end, is_reverse=True)] == inside[::-1]
        if chance.random() < 0.02 and key < (end or b"z"):
            blocks = found.detach(key, end)
            assert sorted(pair for block in blocks for pair in block.values.items()) == inside
            model = dict(model.items() - inside)
        else:
            is_put = chance.random() < (0.1 if step // 500 % 2 else 0.9)
            value = bytes(chance.randrange(4)) if is_put else None
            assert found.swap(key, value) == model.pop(key, None)
            model |= {key: value} if is_put else {}
        assert found.get_many(keys) == [*map(model.get, keys)]
        assert (found.count, found.size) == (len(model), sum(len(k + v) for k, v in model.items()))
