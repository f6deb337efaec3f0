"""The tables of typed keys that wait for a sweep or a check."""

from kvnode.core.jobs.reaping import typed_work
from kvnode.core.jobs.reaping.typed_work import TypedWork


def test_a_check_is_postponed_by_each_request_and_does_not_hold_up_others():
    work = TypedWork()
    work.check(b"busy", 10)
    work.check(b"quiet", 11)
    work.check(b"busy", 20)
    assert work.take_checks(5, now_ms=15) == [b"quiet"]
    assert work.take_checks(5, now_ms=20) == [b"busy"]
    assert not work


def test_full_tables_take_no_further_keys_but_keep_a_later_cutoff(monkeypatch):
    monkeypatch.setattr(typed_work, "TYPED_KEYS_WAITING_MAX", 2)
    work = TypedWork()
    for time, key in enumerate((b"a", b"b", b"c", b"a")):
        work.sweep(key, time)
        work.check(key, time)
    assert work.take_sweeps(5) == [(b"a", 3), (b"b", 1)]
    assert work.take_checks(5, now_ms=9) == [b"b", b"a"]
