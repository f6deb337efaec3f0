"""The journal, the hints and the conflict log fit the store that holds them."""

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.log_shares import JOURNAL_SLACK_BYTES, log_shares
from kvnode.core.constants import MEMORY_ENTRY_BYTES
from kvnode.core.keys import encode_key
from kvnode.core.replica.hints import HintsFull
from kvnode.core.replica.journal_format import JOURNAL, STATE
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from tests.support.core.cluster import Cluster
from tests.unit.core import builders

STORE_BYTES = 1 << 20
IN_MEMORY = Limits(memory_store_bytes=STORE_BYTES)


def memory_of(pairs):
    return sum(len(key) + len(value) + MEMORY_ENTRY_BYTES for key, value in pairs)


def test_each_log_gets_its_share_of_a_small_disk_or_its_configured_limit_if_that_is_smaller():
    def sizes(limits, disk_bytes):
        return [share.bytes_max for share in log_shares(limits, disk_bytes)]

    assert sizes(Limits(), 32 << 20) == [(4 << 20) - JOURNAL_SLACK_BYTES, 4 << 20, 1 << 20]
    assert sizes(Limits(feed_bytes=5, conflict_log_bytes=7), 32 << 20)[::2] == [5, 7]
    assert sizes(IN_MEMORY, 1 << 40) == sizes(Limits(), STORE_BYTES)


@pytest.mark.slow
def test_the_journal_stays_within_its_share_between_two_checks_and_is_trimmed_when_full():
    plain = builders.topology(3)
    keyspace = replace(plain.keyspaces[0], name="default", feed_s=3_600)
    cluster = Cluster(replace(plain, keyspaces=(keyspace,)), IN_MEMORY, jobs=[JobName.FEED])
    journal, sizes = cluster[1].replica.journal, []
    for _ in range(500):
        cluster.put(encode_key("default", b"k" * 500), b"v")
        sizes.append(journal.size)
    assert STORE_BYTES // 9 < max(sizes) <= STORE_BYTES // 8 + 1_000  # The last write is extra.
    assert journal.size > journal.share.bytes_max
    cluster[1].replica.note_disk_space(is_full=True, is_exhausted=False, reserve_used=0.5)
    cluster.advance(2)
    meta = cluster[1].stored(Family.META).items()
    blocks = [(k, v) for k, v in meta if k.startswith(JOURNAL) and not k.startswith(STATE)]
    assert 0 < memory_of(blocks) == journal.size <= journal.share.bytes_max


def test_new_hints_are_refused_when_the_stored_ones_fill_their_share():
    cluster, batch = Cluster(3, IN_MEMORY), WriteBatch()
    cluster.put(builders.KEY, b"v")
    hints, record = cluster[1].node.hints, cluster[1].record()
    hints.begin({}, set(), batch, cluster.wall_ms)
    with pytest.raises(HintsFull):
        for number in range(1_000):
            hints.keep(2, encode_key("default", b"%d" % number), record, w=2)
    stored = [(key, value) for _, key, value in batch.changes]
    assert STORE_BYTES // 8 - 1_000 < memory_of(stored) <= STORE_BYTES // 8
    hints.keep(2, encode_key("default", b"0"), record, w=2)
    assert hints.pending == len(stored)


def test_the_conflict_log_accepts_only_the_entries_that_fit_its_share():
    log, batch = Cluster(3, IN_MEMORY)[1].replica.conflicts, WriteBatch()
    pairs = [(b"%04d" % number, b"v") for number in range(1_000)]
    stored = [pair for pair in pairs if log.add_encoded(batch, [pair])]
    assert STORE_BYTES // 32 - 200 < memory_of(stored) <= STORE_BYTES // 32
    for pair in stored:
        log.remove(batch, *pair)
    assert log.bytes == 0
