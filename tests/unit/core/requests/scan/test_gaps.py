"""A replica's gaps never hide a member that counts."""

from kvnode.core.keys import encode_key
from kvnode.core.requests.key_ranges import entries_of
from kvnode.core.requests.scan import gaps
from kvnode.core.typed_keys import MEMBER_MARK, MemberKey
from kvnode.core.versions.record import encode, is_removed
from tests.unit.core.builders import DEFAULT, record, stamp, tombstone, version

KEYS = [encode_key("default", b"k", MEMBER_MARK + b"h%02d" % number) for number in range(30)]
MEMBERS = entries_of(DEFAULT, b"k", prefix=MemberKey(MEMBER_MARK + b"h"))


def test_a_scan_skips_only_removed_members_whatever_is_written_meanwhile(rng, monkeypatch):
    monkeypatch.setattr(gaps, "GAPS_MAX", 6)
    known, records, skipped = gaps.Gaps(), {}, 0

    def counting(span):
        inside = sorted([x for x in records if span.start <= x < span.end], reverse=span.is_reverse)
        return [key for key in inside if not is_removed(records[key], span.watermark)]

    for _ in range(3_000):
        key, ms = rng.choice(KEYS), rng.randint(1, 9)
        written = (
            version("a1", ms=ms, key=key) if rng.random() < 0.3 else tombstone("a1", ms, key=key)
        )
        records[key] = encode(key, record(written))
        known.on_commit(key, None, records[key])
        start, end = sorted(rng.sample([MEMBERS.start, *KEYS, MEMBERS.end], 2))
        span = MEMBERS._replace(
            start=start, end=end, is_reverse=rng.random() < 0.5, watermark=stamp(rng.randint(4, 7))
        )
        rest = known.skip(span)
        alive = counting(span)
        assert counting(rest) == alive
        skipped += rest != span
        place = alive[0] + b"\0" * span.is_reverse if alive else b""
        known.note(span, place)
    assert skipped > 300
