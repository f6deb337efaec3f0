"""Every scan advances and ends over slow links, also beside a writer that replaces its keys."""

import pytest

from kvnode.core.constants import PAGE_READS, PAGE_READS_SLOW
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ErrorCode, ReplicaRead
from kvnode.core.messages.scans import ListResult, ScanDetail
from kvnode.core.requests.key_ranges import all_entries_of, entries_of, keys_of
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from tests.support.core.scans import request_page, scan_all, scan_cluster, store
from tests.unit.core.builders import DEFAULT, SECOND_US, record, version

pytestmark = pytest.mark.slow

HOP_S = 0.2
ROOM = encode_key("default", b"room")
SPAN = entries_of(DEFAULT, b"room")._replace(watermark=0)
MEMBERS = MEMBER_MARK + KeyType.LIST.letter


class SlowLinks:
    """A cluster in which each message between two nodes takes one hop."""

    def __init__(self, write=lambda cluster, hop: None):
        self.cluster, self.hops, self._write = scan_cluster(), 0, write
        self.cluster.hold(lambda sender, receiver, _: sender != receiver)
        for _ in range(3):
            self.hop()

    def hop(self):
        cluster = self.cluster
        cluster.deliver()
        due, cluster.held = cluster.held, []
        cluster.advance(HOP_S)
        self._write(cluster, self.hops)
        cluster.deliver()
        for envelope in due:
            cluster.receive(*envelope)
        cluster.deliver()
        self.hops += 1

    def page(self, span, timeout_s=5, **changes):
        """Return a page, which must be answered before its deadline."""
        deadline_us = self.cluster.now + round(timeout_s * SECOND_US)
        request_page(self.cluster, span, deadline_us=deadline_us, **changes)
        while not self.cluster.pages:
            assert self.cluster.now < deadline_us
            self.hop()
        return self.cluster.pages.pop()

    def scan(self, span, *, limit=2_048, within_s, **changes):
        """Return the keys of a scan that must end in time, and each of whose pages must advance."""
        keys, last_hop = [], self.hops + within_s / HOP_S
        while len(keys) < limit:
            page = self.page(span, limit=limit - len(keys), **changes)
            assert isinstance(page, ListResult), page
            assert self.hops <= last_hop
            keys += [row.key for row in page.listed]
            if not page.place:
                break
            assert span.after(page.place) != span
            span = span.after(page.place)
        return keys


def replacing(count, *, prefix=b"", is_reverse=False):
    """Return a writer that replaces all `count` entries by later ones in each hop."""

    def keys(hop):
        step = 500 - hop if is_reverse else 500 + hop
        return [ROOM + prefix + b"%03d-%03d" % (step, number) for number in range(count)]

    def write(cluster, hop):
        puts = [cluster.write_request(Put(b"v", 0, False), key, w=1) for key in keys(hop)]
        deletes = [cluster.write_request(Delete(), key, w=1) for key in keys(hop - 1)]
        cluster.send(*puts, *deletes, to=2)

    return write


def with_siblings(cluster, count, collection=b"room"):
    """Store entries that each need a quorum read."""
    keys = [encode_key("default", collection, b"%04d" % number) for number in range(count)]
    for key in keys:
        store(cluster, key, record(version("a1", ms=6, key=key), version("b1", ms=6, key=key)))
    return keys


@pytest.mark.parametrize("is_reverse", [False, True])
@pytest.mark.parametrize(
    ("what", "limit"),
    [
        (ScanDetail.KEYS, 1),
        (ScanDetail.KEYS, 10),
        (ScanDetail.ITEMS, 10),
        (ScanDetail.COUNT, 2_048),
    ],
)
@pytest.mark.parametrize("count", [1, 2 * PAGE_READS])
def test_a_scan_ends_although_all_entries_keep_being_replaced(count, what, limit, is_reverse):
    links = SlowLinks(replacing(count, is_reverse=is_reverse))
    links.scan(SPAN._replace(is_reverse=is_reverse), what=what, limit=limit, within_s=4.5)


@pytest.mark.long
@pytest.mark.parametrize("limit", [1, 2_048])
def test_a_scan_ends_although_a_thousand_entries_are_replaced_each_second(limit):
    SlowLinks(replacing(round(1_000 * HOP_S))).scan(SPAN, limit=limit, within_s=4.5)


def test_a_scan_of_one_replaced_entry_ends_in_its_first_step_despite_a_short_timeout():
    SlowLinks(replacing(1)).scan(SPAN, limit=10, timeout_s=1.5, within_s=1.4)


def test_a_scan_of_a_typed_keys_members_ends():
    span = SPAN._replace(start=ROOM + MEMBERS, end=ROOM + MEMBERS + b"\xff", hides_members=False)
    SlowLinks(replacing(3, prefix=MEMBERS)).scan(span, what=ScanDetail.ITEMS, within_s=2)


def test_a_scan_of_all_collections_passes_one_whose_entries_keep_being_replaced():
    links = SlowLinks(replacing(3))
    others = [with_siblings(links.cluster, 1, b"%d" % number)[0] for number in range(10)]
    found = links.scan(all_entries_of(DEFAULT), what=ScanDetail.ITEMS, within_s=20)
    assert [key for key in found if not key.startswith(ROOM)] == sorted(others)


@pytest.mark.parametrize("is_reverse", [False, True])
@pytest.mark.parametrize("timeout_s", [1.5, 5])
def test_slow_reads_return_every_key_once_and_are_bounded(timeout_s, is_reverse):
    links, in_flight = SlowLinks(), []
    keys = with_siblings(links.cluster, 1_000 if timeout_s == 5 else 50)
    links.cluster.on_turn = lambda *_: in_flight.append(len(links.cluster[1].node.pages._reads))
    span = SPAN._replace(is_reverse=is_reverse)
    assert links.scan(span, timeout_s=timeout_s, within_s=8) == sorted(keys, reverse=is_reverse)
    assert max(in_flight) <= PAGE_READS_SLOW


def test_a_page_does_not_spend_its_time_on_leaving_out_replicas():
    links = SlowLinks()
    keys = [ROOM + b"%03d" % number for number in range(90)]
    for number, key in enumerate(keys):
        others = [each for each in (1, 2, 3) if each != 1 + number % 3]
        store(links.cluster, key, record(version(f"a{1 + number}", ms=6, key=key)), *others)
    assert links.scan(SPAN, limit=100, timeout_s=1.5, within_s=10) == keys


@pytest.mark.parametrize("stuck", [0, 3])
def test_a_page_returns_the_keys_before_a_read_that_gets_no_response(stuck):
    links = SlowLinks()
    keys = with_siblings(links.cluster, 5)
    links.cluster.hold(
        lambda _, __, sent: isinstance(sent, ReplicaRead) and sent.key == keys[stuck]
    )
    request_page(links.cluster, SPAN)
    links.cluster.advance(4.9)
    [page] = links.cluster.pages
    if stuck:
        assert [*(row.key for row in page.listed), page.place] == keys[: stuck + 1]
    else:
        assert page.code is ErrorCode.TIMEOUT


def test_a_page_with_many_slow_reads_does_not_hold_up_another():
    links = SlowLinks()
    with_siblings(links.cluster, 1_000)
    other = with_siblings(links.cluster, 1, b"other")
    request_page(links.cluster, SPAN, id=8)
    for _ in range(3):
        links.hop()
    page = links.page(entries_of(DEFAULT, b"other"), timeout_s=1.5)
    assert [row.key for row in page.listed] == other


def test_probes_that_use_all_reads_can_still_read_their_members():
    cluster = scan_cluster()
    keys = sorted(encode_key("default", b"%d" % number) for number in range(20 * PAGE_READS))
    header = Header(0).create(KeyType.LIST, timestamp(cluster.wall_ms), cluster.wall_ms)
    for key in keys:
        cluster.run(cluster.write_request(Join.of(COUNTER, CounterState(header=header)), key))
        cluster.drops = lambda _, receiver, __: receiver == 1
        cluster.put(key + MEMBERS + b"item", b"v", to=2)
        cluster.drops = lambda *_: False
    assert [row.key for row in scan_all(cluster, keys_of(DEFAULT))] == keys
