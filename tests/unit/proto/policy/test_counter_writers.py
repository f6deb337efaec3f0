"""Tests of the totals and ids that a counter writer sends."""

from __future__ import annotations

from kvproto.formats.reasons import Reason
from kvproto.policy.counter_writers import (
    LIFE_MS,
    TOTAL_MAX,
    CounterWriter,
    CounterWriters,
    writer_end_ms,
)

NOW_MS = 1_700_000_000_000


def chance(count: int) -> bytes:
    return b"\x07" * count


def added(tally: CounterWriter[str], by: int, who: str = "a") -> CounterWriter[str]:
    tally.waiting.append((by, who))
    return tally


def test_writer_sends_its_total_with_an_increasing_sequence_number() -> None:
    tally: CounterWriter[str] = CounterWriter()
    first = added(tally, 5).next_write(NOW_MS, chance)
    assert first is not None
    assert tally.end(may_count=True) == ("a",)
    second = added(tally, -2).next_write(NOW_MS, chance)
    assert second is not None
    assert (first.value, second.value) == (b"5", b"3")
    assert first.write_id[:8] == second.write_id[:8]
    assert first.write_id < second.write_id


def test_increments_queued_behind_a_write_are_combined() -> None:
    tally: CounterWriter[str] = CounterWriter()
    assert added(tally, 1).next_write(NOW_MS, chance) is not None
    added(added(tally, 2, "b"), 3, "c")
    assert tally.next_write(NOW_MS, chance) is None
    tally.end(may_count=True)
    leaving = tally.next_write(NOW_MS, chance)
    assert leaving is not None
    assert (leaving.value, leaving.riders) == (b"6", ("b", "c"))


def test_total_drops_unapplied_increments_and_keeps_uncertain_ones() -> None:
    tally: CounterWriter[str] = CounterWriter()
    added(tally, 1).next_write(NOW_MS, chance)
    tally.end(may_count=False)
    added(tally, 10).next_write(NOW_MS, chance)
    tally.end(may_count=True)
    leaving = added(tally, 100).next_write(NOW_MS, chance)
    assert leaving is not None
    assert leaving.value == b"110"


def test_increments_that_together_exceed_a_total_are_sent_in_several_writes() -> None:
    tally: CounterWriter[str] = CounterWriter()
    added(added(added(tally, TOTAL_MAX - 1, "a"), 1, "b"), TOTAL_MAX, "c")
    for riders in (("a", "b"), ("c",)):
        write = tally.next_write(NOW_MS, chance)
        assert write is not None
        assert (write.value, tally.end(may_count=True)) == (b"%d" % TOTAL_MAX, riders)


def test_writer_changes_its_id_when_old_or_before_its_total_overflows() -> None:
    tally: CounterWriter[str] = CounterWriter()
    first = added(tally, TOTAL_MAX).next_write(NOW_MS, chance)
    tally.end(may_count=True)
    second = added(tally, 1).next_write(NOW_MS, lambda count: b"\x08" * count)
    tally.end(may_count=True)
    third = added(tally, 1).next_write(NOW_MS + LIFE_MS, chance)
    assert first is not None
    assert second is not None
    assert third is not None
    assert len({each.write_id[:8] for each in (first, second, third)}) == 3
    assert (second.value, third.value) == (b"1", b"1")


def test_copied_process_continues_under_a_new_writer_id() -> None:
    tally: CounterWriter[str] = CounterWriter()
    added(tally, 50).next_write(NOW_MS, chance)
    tally.end(may_count=True)
    known = added(tally, 3).next_write(NOW_MS, chance)
    again = tally.reissue(NOW_MS, lambda count: b"\x09" * count)
    assert known is not None
    assert again.write_id[:8] != known.write_id[:8]
    assert (again.value, again.riders) == (b"3", ("a",))


def test_only_idle_writers_are_evicted() -> None:
    tallies: CounterWriters[str] = CounterWriters(most=2)
    busy = added(tallies.of("a"), 1)
    idle = tallies.of("b")
    tallies.of("c")
    assert tallies.of("a") is busy
    assert tallies.of("b") is not idle


def life_of(tally: CounterWriter[str], now_ms: int, timeout_ms: float = 0) -> int:
    """Send an increment, and return for how many whole seconds its writer id stays valid."""
    leaving = added(tally, 1).next_write(now_ms, chance, timeout_ms)
    tally.end(may_count=True)
    return (writer_end_ms(int.from_bytes(leaving.write_id[:8])) - now_ms) // 1000


def test_writer_ids_last_longer_the_longer_a_counter_is_used() -> None:
    tally: CounterWriter[str] = CounterWriter()
    lives = [life_of(tally, NOW_MS + 1000 * at) for at in (0, 50, 70, 600, 100_000)]
    assert lives == [120, 70, 8 * 70, 8 * 600, LIFE_MS // 1000]


def test_writer_id_outlasts_the_retries_of_its_write() -> None:
    tally: CounterWriter[str] = CounterWriter()
    assert life_of(tally, NOW_MS, 2_000) == 122
    assert life_of(tally, NOW_MS, 300_000) == 420
    assert life_of(tally, NOW_MS, float("inf")) == 120 + LIFE_MS // 1000


def test_a_writer_id_that_is_not_backdated_ends_after_a_day() -> None:
    minute = NOW_MS // 60_000
    assert writer_end_ms(minute << 37) == (minute + 24 * 60) * 60_000


def test_writer_whose_earlier_total_is_lost_gets_a_new_id_each_time() -> None:
    writer = CounterWriter()
    writer.waiting.append((1, None))
    writer.next_write(NOW_MS, bytes)
    for _ in range(3):
        assert writer.has_ended_early(Reason.WRITER_EXPIRED)
        assert writer.reissue(NOW_MS, bytes).value == b"1"
        assert not writer.has_ended_early(Reason.WRITER_EXPIRED)
        writer.end(may_count=True)
        writer.waiting.append((1, None))
        writer.next_write(NOW_MS, bytes)
