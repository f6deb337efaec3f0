"""The sketch CRDT, which holds some registers of a HyperLogLog."""

from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.record import make_version
from kvnode.core.versions.types import sketch
from kvnode.core.versions.types.sketch import REGISTERS, SKETCH, ZEROS, SketchState, merge


def some_registers(rng):
    registers = bytearray(REGISTERS)
    most = sketch.SPARSE_REGISTERS_MAX
    for index in rng.sample(range(REGISTERS), rng.choice((0, 1, most, most + 1, REGISTERS))):
        registers[index] = rng.randrange(1, 128)
    return bytes(registers)


def some_state(rng):
    floor = rng.randrange(4)
    layers = rng.sample(range(floor + 1, 7), rng.randrange(3))
    return SketchState(floor, {began: some_registers(rng) for began in layers})


def test_the_maximum_is_taken_register_by_register(rng):
    for _ in range(30):
        left, right = some_registers(rng), some_registers(rng)
        assert sketch.maximum(left, right) == bytes(map(max, left, right))


def test_merging_is_commutative_associative_and_idempotent(rng):
    for _ in range(100):
        a, b, c = (some_state(rng) for _ in range(3))
        assert sketch.encode(merge(a, b)) == sketch.encode(merge(b, a))
        assert merge(merge(a, b), c) == merge(a, merge(b, c))
        assert merge(a, a) == a == sketch.decode(sketch.encode(a))


def test_a_deletion_removes_only_the_layers_that_began_before_it():
    old, new = b"\1" + ZEROS[1:], ZEROS[1:] + b"\2"
    both = merge(SketchState(0, {3: old}), SketchState(0, {9: new}))
    assert merge(both, SketchState(3, {})) == SketchState(3, {9: new})


def test_a_value_that_is_no_sketch_counts_as_empty():
    for value in (b"", b"\1\0", b"\1\0\xff\xff\1", b"\xff\xff\1", b"\1\0\0\0\xff", b"\0\0more"):
        assert sketch.registers_in(value) == ZEROS


def version(number, stamp, state=None):
    """Return a version with a state, or else an ordinary tombstone."""
    return make_version(
        b"key", dot=Dot(1, number), timestamp=stamp, write_id=bytes(16),
        value=b"" if state is None else sketch.encode(state),
        is_tombstone=state is None or not state.layers, type_tag=0 if state is None else SKETCH.tag,
    )  # fmt: skip


def test_a_sketch_is_as_old_as_its_oldest_layer_until_a_delete_removes_that():
    both = version(1, 99, SketchState(0, {3: b"\1" + ZEROS[1:], 9: ZEROS}))
    assert SKETCH.visible((both,), 0)[0].timestamp == 3
    (shown,) = SKETCH.visible((both, version(2, 5)), 0)
    assert (shown.timestamp, sketch.registers_in(shown.value)) == (9, ZEROS)


def test_cleanup_turns_only_a_deleted_sketch_into_a_tombstone():
    rule, live = sketch.SketchCleanup(), version(1, timestamp(9), SketchState(0, {50: ZEROS}))
    assert rule.due([live]) is rule.due([live, version(2, 49)]) is None
    deleted = [live, version(2, timestamp(7))]
    assert (rule.due(deleted), rule.clean(deleted, 6)) == (7, None)
    cleaned = rule.clean(deleted, 7)
    assert cleaned.is_tombstone
    assert rule.due([version(3, timestamp(10), sketch.decode(cleaned.value))]) is None
