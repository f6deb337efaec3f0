"""The layout of timestamps, and the rule for repeating a write with a higher one."""

from kvproto.formats.timestamps import ms_of_hlc, should_restamp
from tests.support.headers import hlc_of_ms


def test_timestamps_of_one_millisecond_convert_back_to_it() -> None:
    assert ms_of_hlc(hlc_of_ms(7)) == ms_of_hlc(hlc_of_ms(8) - 1) == 7


def test_only_the_first_attempt_of_a_plain_write_is_restamped() -> None:
    assert should_restamp(5, is_explicit=False, is_first_attempt=True)
    assert not should_restamp(0, is_explicit=False, is_first_attempt=True)
    assert not should_restamp(5, is_explicit=True, is_first_attempt=True)
    assert not should_restamp(5, is_explicit=False, is_first_attempt=False)
