"""Tests that the scrub reads all records in rate-limited slices and finds the damaged ones."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import LocalStore
from kvnode.core.jobs.integrity.scrub import (
    FIRST_US,
    PASS_US,
    SLICE_BYTES,
    SLICE_KEYS_MAX,
    Scrub,
)
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import Instant
from kvnode.core.tasks.steps import NEVER
from kvnode.core.versions.record import encode
from tests.support.core.services import TaskRig
from tests.unit.core.builders import NOW, record, version

PER_S = 100_000


class Scan(NamedTuple):
    family: Family
    start: bytes
    end: bytes | None
    limit: int


class Walk(TaskRig):
    """A scrub over records that a test may modify."""

    def __init__(self, count: int, *, size: int = 100, per_s: int = PER_S) -> None:
        super().__init__()
        self.found: list[StorageKey] = []
        self.valid: list[tuple[StorageKey, bytes]] = []
        self.scans: list[tuple[Instant, Scan, int]] = []
        """The time, the arguments and the bytes returned of each scan."""
        self.records = self.spaces.families[Family.RECORDS]
        self.records.update(_record(number, size) for number in range(count))
        self.runner.store = LocalStore(self._scan, lambda: self.batch)
        self.scrub = Scrub(self.runner, lambda key, _: self.found.append(key), bytes_per_s=per_s)
        self.scrub.restart()
        self.run()

    def _scan(self, *arguments, **options):
        pairs = self.spaces.page(*arguments, **options)
        self.scans.append((self.now, Scan(*arguments), sum(len(k) + len(v) for k, v in pairs)))
        return pairs

    def turn(self, *events):
        out = super().turn(*events)
        self.valid += out.scrubbed
        return out

    def step(self) -> None:
        """Advance to the next wakeup."""
        self.advance(self.runner.due_at - self.now)

    def walk(self, passes: int = 1) -> None:
        while self.scrub.passes < passes:
            self.step()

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
    walk.step()
    ((when, scan, _),) = walk.scans
    assert when == NOW + FIRST_US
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


@pytest.mark.parametrize("has_disk_space", [True, False])
def test_scrub_runs_on_a_full_disk_but_passes_no_records_on(has_disk_space: bool) -> None:
    walk, passed = Walk(5), []
    walk.flags["has_disk_space"], walk.scrub.on_scrubbed = has_disk_space, passed.extend
    walk.walk()
    assert (walk.scrub.verified, len(passed)) == (5, 5 * has_disk_space)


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
    walk.spaces.families[Family.HINTS][b"any"] = b"thing"
    walk.walk()
    assert {scan.family for _, scan, _ in walk.scans} == set(Family)
    assert (walk.found, walk.scrub.verified) == ([], 5)
    walk.walk(2)
    assert (walk.found, walk.scrub.verified) == ([], 10)


def test_progress_is_the_fraction_of_the_hash_space_scanned() -> None:
    walk = Walk(500)
    seen = []
    while walk.scrub.passes == 0:
        seen.append(walk.scrub.progress)
        walk.step()
    assert seen == sorted(seen)
    assert (seen[0], seen[-1]) == (0, 1)
    assert any(0.3 < each < 0.7 for each in seen)
    assert walk.scrub.progress == 0


@pytest.mark.parametrize("steps", [2, 4])
def test_a_resumed_pass_reads_exactly_the_remaining_records(steps: int) -> None:
    before, after = Walk(500), Walk(500)
    for _ in range(steps):
        before.step()
    after.scrub.cursor = before.scrub.cursor
    assert 0 < after.scrub.progress < 1
    after.walk()
    remaining = sorted(key for key in after.records if key >= before.scrub.cursor.start)
    assert [key for key, _ in after.valid][: len(remaining)] == remaining
    assert {key for key, _ in before.valid} | {*remaining} == set(after.records)
    assert (before.scrub.last_pass_ms, after.scrub.last_pass_ms > 0) == (0, True)


def test_zero_rate_disables_the_scrub() -> None:
    walk = Walk(5, per_s=0)
    assert (walk.scans, walk.runner.due_at) == ([], NEVER)
