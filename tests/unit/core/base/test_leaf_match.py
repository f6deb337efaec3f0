"""A change log reports every change in a range after a position, in bounded memory."""

from kvnode.core.base.leaf_match import ChangeLog


def test_only_later_changes_within_the_range_count():
    log = ChangeLog()
    log.add(b"a")
    since = log.position
    log.add(b"c")
    assert not log.has_changed(since, b"a", b"c")
    assert log.has_changed(since, b"c", b"d")
    assert not log.has_changed(log.position, b"a", b"z")


def test_log_that_overflows_still_reports_the_changes_that_it_has_dropped():
    log = ChangeLog()
    for number in range(10_000):
        log.add(b"%d" % number)
    assert log.has_changed(0, b"0", b"0\x00")
    assert not log.has_changed(log.position - 1, b"0", b"0\x00")
    assert len(log._keys) <= 256
