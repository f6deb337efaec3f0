"""Tests that the scrub reads all records in rate-limited slices and finds the damaged ones."""

from __future__ import annotations

import pytest

from kvnode.core.batch import Family
from kvnode.core.integrity.scrub import (
    FIRST_US,
    PASS_US,
    SLICE_BYTES,
    SLICE_KEYS_MAX,
    Scrub,
)
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages import Instant, Outbox, Scan
from kvnode.core.versions.record import encode
from tests.support.core.services import new_ids
from tests.support.fakes.spaces import answer_scan
from tests.unit.core.builders import NOW, record, version

PER_S = 100_000


class Walk:
    """A scrub with its own clock, over records that a test may modify."""

    def __init__(self, count: int, *, size: int = 100, per_s: int = PER_S) -> None:
        self.found: list[StorageKey] = []
        self.valid: list[tuple[StorageKey, bytes]] = []
        self.scans: list[tuple[Instant, Scan, int]] = []
        """The time, the request and the bytes returned of each scan."""
        self.records = dict(sorted(_record(number, size) for number in range(count)))
        self.now = NOW
        self.scrub = Scrub(lambda key, _: self.found.append(key), new_ids(), bytes_per_s=per_s)
        self.scrub.on_time(NOW, Outbox())

    def ask(self) -> Scan | None:
        """Advance to the next wakeup and return the scan requested, if any."""
        due = self.scrub.next_wake()
        assert due is not None
        self.now = max(self.now, due)
        out = Outbox()
        self.scrub.on_time(self.now, out)
        return out.scans[0] if out.scans else None

    def answer(self, scan: Scan) -> int:
        page = answer_scan(scan, self.records if scan.family is Family.RECORDS else {})
        out = Outbox()
        self.scrub.on_scanned(scan.id, page, self.now, out)
        self.valid += out.scrubbed
        return sum(len(key) + len(data) for key, data in page)

    def walk(self, passes: int = 1) -> None:
        while self.scrub.passes < passes:
            scan = self.ask()
            assert scan is not None
            self.scans.append((self.now, scan, self.answer(scan)))

    def spoil(self, at: int) -> StorageKey:
        key = list(self.records)[at]
        data = self.records[key]
        self.records[key] = data[:-1] + bytes([data[-1] ^ 1])
        return key


def _record(number: int, size: int) -> tuple[StorageKey, bytes]:
    key = encode_key("default", b"%d" % number)
    return key, encode(key, record(version("a1", bytes(size), key=key)))


def test_each_valid_record_is_reported_once_per_pass() -> None:
    walk = Walk(300)
    spoilt = walk.spoil(17)
    walk.walk()
    assert walk.valid == [(key, data) for key, data in walk.records.items() if key != spoilt]


def test_every_damaged_record_is_found_and_no_other() -> None:
    walk = Walk(300)
    spoilt = [walk.spoil(at) for at in (0, 17, 150, 299)]
    walk.walk()
    assert walk.found == spoilt
    assert (walk.scrub.verified, walk.scrub.found) == (300, 4)


def test_record_stored_under_the_wrong_key_is_reported_as_damaged() -> None:
    walk = Walk(10)
    first, second = list(walk.records)[:2]
    walk.records[second] = walk.records[first]
    walk.walk()
    assert walk.found == [second]


def test_scrub_starts_after_a_delay_with_the_records_family() -> None:
    walk = Walk(1)
    scan = walk.ask()
    assert walk.now == NOW + FIRST_US
    assert scan is not None
    assert (scan.family, scan.start, scan.end) == (Family.RECORDS, b"", None)


@pytest.mark.parametrize("size", [0, 1_000, 100_000])
def test_scrub_respects_its_rate_and_uses_small_slices(size: int) -> None:
    walk = Walk(200, size=size)
    walk.walk()
    total = 0
    for (began, _, read), (then, scan, _) in zip(walk.scans, walk.scans[1:], strict=False):
        assert then - began >= 1_000_000 * read // PER_S
        assert scan.limit <= SLICE_KEYS_MAX
        total += read
    assert total > 0
    assert all(read < 2 * SLICE_BYTES for _, _, read in walk.scans[1:])


def test_one_slice_is_in_flight_at_a_time_and_a_lost_one_is_requested_again() -> None:
    walk = Walk(100)
    first = walk.ask()
    assert first is not None
    out = Outbox()
    walk.scrub.on_time(Instant(walk.now + 5_000_000), out)
    assert out.scans == []
    second = walk.ask()
    assert second is not None
    assert (second.start, second.limit) == (first.start, first.limit)
    walk.answer(first)
    assert walk.scrub.verified == 0, "of an earlier attempt"
    walk.answer(second)
    assert walk.scrub.verified == second.limit


def test_unreadable_slice_is_retried_and_does_not_end_the_pass() -> None:
    walk = Walk(100)
    scan = walk.ask()
    assert scan is not None
    walk.scrub.on_scanned(scan.id, None, walk.now, Outbox())
    assert walk.scrub.passes == 0
    again = walk.ask()
    assert again is not None
    assert again.start == scan.start


@pytest.mark.parametrize("count", [0, 40, 16])
def test_a_pass_begins_an_hour_after_the_last_one_began(count: int) -> None:
    walk = Walk(count)
    walk.walk(2)
    begun = [when for when, scan, _ in walk.scans if is_first(scan)]
    assert begun == [NOW + FIRST_US, NOW + FIRST_US + PASS_US]


def test_pass_longer_than_an_hour_is_followed_immediately_by_the_next() -> None:
    walk = Walk(40, per_s=1)
    walk.walk(2)
    begun = [at for at, (_, scan, _) in enumerate(walk.scans) if is_first(scan)]
    last, first_again = walk.scans[begun[1] - 1], walk.scans[begun[1]]
    assert first_again[0] - walk.scans[0][0] > PASS_US
    assert first_again[0] - last[0] == 1


def is_first(scan: Scan) -> bool:
    return scan.start == b"" and scan.family is Family.RECORDS


def test_all_column_families_are_read_but_only_records_are_verified() -> None:
    walk = Walk(5)
    walk.walk()
    assert {scan.family for _, scan, _ in walk.scans} == set(Family)
    assert walk.scrub.verified == 5
    again = walk.ask()
    assert again is not None
    assert is_first(again)
    walk.answer(again)
    other = walk.ask()
    assert other is not None
    assert other.family is not Family.RECORDS
    walk.scrub.on_scanned(other.id, [(b"any", b"thing")], walk.now, Outbox())
    assert (walk.found, walk.scrub.verified) == ([], 10)


def test_progress_is_the_fraction_of_the_hash_space_scanned() -> None:
    walk = Walk(500)
    seen = []
    while walk.scrub.passes == 0:
        seen.append(walk.scrub.progress)
        scan = walk.ask()
        assert scan is not None
        walk.answer(scan)
    assert seen == sorted(seen)
    assert (seen[0], seen[-1]) == (0, 1)
    assert any(0.3 < each < 0.7 for each in seen)
    assert walk.scrub.progress == 0


def test_zero_rate_disables_the_scrub() -> None:
    scrub = Scrub(lambda *_: None, new_ids(), bytes_per_s=0)
    out = Outbox()
    scrub.on_time(Instant(NOW + PASS_US), out)
    assert (out.scans, scrub.next_wake()) == ([], None)
