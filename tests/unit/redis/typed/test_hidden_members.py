"""Scans of keys and collections neither return the members of typed keys nor read through them."""

import itertools

import pytest

from kvnode.core.messages.scans import ScanDetail
from kvnode.core.requests.scan import slices
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.writes.put import Put
from kvnode.runtime.clients.lists import encode_page
from kvnode.runtime.clients.requests import ScanRequest, Write
from tests.unit.redis.builders import on_a_node

ENTRIES = [b"\0", b"\0kvnode.m", b"\0kvnode.m\1", b"\0kvnode.z", b"a"]
"""Entry keys on both sides of the members, including their closest neighbours."""
BOUNDS = [b"", b"\0kvnode.m", MEMBER_MARK, MEMBER_MARK + b"s\x80", b"\0kvnode.m\1", b"b"]


async def fill(site, members):
    redis = site.connect()
    for key in ("both", "only"):
        assert await redis("SADD", key, *range(members)) == members
    for entry in ENTRIES:
        await site.execute(Write("default", entry, Put(b"v"), b"both"))


async def scanned(site, request):
    keys, total = [], 0
    while True:
        page = await site.execute(request)
        keys, total = [*keys, *page.keys], total + page.total
        if not page.cursor:
            return total if request.what is ScanDetail.COUNT else keys
        request = request._replace(cursor=page.cursor)


@pytest.mark.slow
async def test_a_collection_shows_only_its_entries_with_any_bounds_and_in_both_directions(site):
    await fill(site, 12)
    for start, end, prefix in itertools.product(BOUNDS, BOUNDS, (b"", b"\0", MEMBER_MARK)):
        wanted = [k for k in ENTRIES if k.startswith(prefix) and start <= k < (end or b"z")]
        request = ScanRequest("default", ScanDetail.ITEMS, b"both", prefix, start, end, limit=1)
        assert await scanned(site, request) == wanted
        assert await scanned(site, request._replace(is_reverse=True)) == wanted[::-1]
        assert await scanned(site, request._replace(what=ScanDetail.COUNT)) == len(wanted)


def test_no_scan_reads_through_the_members(monkeypatch):
    examined, slice_of = [], slices.slice_of

    def counting(request, pairs, *arguments, **options):
        examined.append(len(pairs))
        return slice_of(request, pairs, *arguments, **options)

    monkeypatch.setattr(slices, "slice_of", counting)
    monkeypatch.setattr(slices, "SLICE_STEP", 8)
    entries = ScanRequest("default", collection=b"both")
    names = ScanRequest("default", ScanDetail.COLLECTIONS)
    cases = [
        (entries, ENTRIES),
        (entries._replace(is_reverse=True), ENTRIES[::-1]),
        (entries._replace(collection=b"only"), []),
        (entries._replace(collection=b"only", is_reverse=True), []),
        (names, [b"both"]),
        (names._replace(with_entries=True), ENTRIES),
        (names._replace(prefix=b"x"), []),
        (ScanRequest("default", ScanDetail.COUNT), 2),
        (ScanRequest("default", ScanDetail.ITEMS), []),
    ]

    async def test(site):
        await fill(site, 200)
        for request, wanted in cases:
            examined.clear()
            assert await scanned(site, request) == wanted
            assert sum(examined) < 50, request

    on_a_node(test)


async def test_a_scan_for_keys_returns_the_type_and_the_expiry_of_a_typed_key(site):
    await site.connect().pipeline("SADD s a", "PEXPIREAT s 4102444800000", "SET k v")
    request = ScanRequest("default")
    page = await encode_page(request, await site.execute(request))
    listed = {(each.key, each.type, each.expires_ms, each.value) for each in page.entries}
    assert listed == {(b"s", "set", 4102444800000, b""), (b"k", "", 0, b"")}
