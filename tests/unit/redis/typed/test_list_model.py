"""Random list commands give the replies of a Python list, whatever the home remembers."""

import pytest

from kvnode.redis.state import list_entries
from kvnode.redis.state.list_memory import STRETCHES_MAX, ListMemories, Stretches
from tests.unit.runtime.builders import until

pytestmark = pytest.mark.slow

ITEMS = [b"a", b"b", b"c", b"", b"\0", b"\0\0", b"\0\1" + bytes(60), b"\0kvnode.typed\0s"]


def inclusive(items, start, stop):
    stop = stop + len(items) if stop < 0 else stop
    return items[start : max(0, stop + 1)]


def step(rng, model):
    """Apply a random command to the model, and return the command and its reply."""
    item, other, index = rng.choice(ITEMS), rng.choice(ITEMS), rng.randint(-9, 9)
    match rng.choice("LLRRRlrmmgggxnistd"):
        case "L":
            model[:0] = [other, item]
            return ("LPUSH", "k", item, other), len(model)
        case "R":
            model.append(item)
            return ("RPUSH", "k", item), len(model)
        case "l":
            return ("LPOP", "k"), model.pop(0) if model else None
        case "r":
            return ("RPOP", "k", 2), [model.pop() for _ in model[:2]] or None
        case "m":
            model[:] = model[-1:] + model[:-1]
            return ("RPOPLPUSH", "k", "k"), model[0] if model else None
        case "g":
            stop = rng.randint(-9, 9)
            return ("LRANGE", "k", index, stop), inclusive(model, index, stop)
        case "x":
            return ("LINDEX", "k", index), model[index] if -len(model) <= index < len(
                model
            ) else None
        case "n" if item in model:
            model.remove(item)
            return ("LREM", "k", 1, item), 1
        case "i" if item in model:
            model.insert(model.index(item) + index % 2, other)
            return ("LINSERT", "k", "AFTER" if index % 2 else "BEFORE", item, other), len(model)
        case "s" if -len(model) <= index < len(model):
            model[index] = item
            return ("LSET", "k", index, item), b"OK"
        case "t":
            start, stop = rng.randint(0, 1), rng.randint(-2, -1)
            model[:] = inclusive(model, start, stop)
            return ("LTRIM", "k", start, stop), b"OK"
        case "d" if index > 5:
            existed, model[:] = bool(model), []
            return ("DEL", "k"), existed
    return ("LPOS", "k", item, "COUNT", 0), [at for at, each in enumerate(model) if each == item]


async def test_random_commands_agree_with_a_python_list(site, rng):
    redis, model = site.connect(), []
    for _ in range(400):
        command, expected = step(rng, model)
        assert await redis(*command) == expected, command
        if rng.random() < 0.03:
            await until(lambda: site.redis.is_idle)
            site.redis.host.lists = ListMemories()
        if rng.random() < 0.2:
            assert await redis.pipeline("LLEN k", "LRANGE k 0 -1") == [len(model), model]


@pytest.mark.parametrize("side", ["left", "right", "random"])
def test_there_is_always_a_position_between_two_neighbours(rng, side):
    left, right = (
        list_entries.position(stamp, True, rng.randbytes(8)) for stamp in (1 << 56, 1 + (1 << 56))
    )
    for _ in range(300):
        name = list_entries.between(left, right, rng)
        assert left < name < right
        keeps_left = side == "left" or (side == "random" and rng.random() < 0.5)
        left, right = (left, name) if keeps_left else (name, right)
    assert len(name) < 20 + 300 // 7


def test_stretches_are_bounded_and_never_lose_a_name(rng):
    stretches, held = Stretches(), set()
    names = [list_entries.position(stamp, True, rng.randbytes(8)) for stamp in range(1, 200)]
    for _ in range(1_000):
        first = rng.randrange(len(names))
        some = names[first : first + rng.randint(1, 3)]
        if rng.random() < 0.5:
            stretches.cover(some[0], list_entries.after(some[-1]))
            held.update(some)
        else:
            stretches.cut(some[0], list_entries.after(some[-1]))
            held.difference_update(some)
        assert len(stretches.ranges) <= STRETCHES_MAX
        assert all(stretches.around(name) for name in held)
