"""Direct reads: what this node vouches for by its own record, as clients ask r owners at once.

Where r owners tell the same digest, a coordinator that had asked these would have found one state,
and answered with it, there and then. So each tells no more than such a coordinator would believe:

- it is an owner that reads ask, and the partition's copies are where they are to be;
- it goes by the topology by which it was asked, as all of them then do;
- it has met others in this life, and the partition is proven;
- what it holds can be read, and no crash can take it back.

Who is asked for the value also sees to what a coordinator sees to beside: one version at most, so
that there is nothing to vote on; and all that the session has seen. Else it coordinates the read.

Laws: nothing is kept of a direct read; what is told here alone is no answer to anybody.
Tests: tests/unit/core/quorum/test_direct.py; as whole clusters: tests/sim/test_direct.py.
Source: DeCandia et al., "Dynamo" (SOSP 2007), section 6.4. Left out: who is asked, and what becomes
of answers that differ (kvclient._routing.direct_reads).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages import ClientDigest, ClientGet, DigestResult, GetResult, SessionId
from kvnode.core.quorum.operations import Operations
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.context import open_watermark, seal_context, seal_vector
from kvnode.core.versions.counter_read import shown
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, covers_all
from kvnode.core.versions.record import VisibleValue, decode, decode_pairs, digest_of
from kvnode.core.versions.resolve import Confidence

NO_DIGEST = 0
"""In the place of a digest: this node does not vouch for what it holds."""
_NOTHING_HELD = 1
_AGREED = Confidence.AGREED  # looked up once: an enum's members are slow to reach
_new = tuple.__new__  # makes a named tuple in half the time of its own name


class DirectReader:
    """Answers from this node's records alone."""

    __slots__ = ("_cluster_key", "_ops", "_replica", "has_met")

    def __init__(self, ops: Operations, replica: Replica, cluster_key: bytes) -> None:
        self._ops = ops
        self._replica = replica
        self._cluster_key = cluster_key
        self.has_met = False
        """Whether this life has met another node: one would know of a later or a lost life."""

    def on_get(self, session: SessionId, get: ClientGet) -> bool:
        """Tell a client what is held, with a digest; False: the read needs a coordinator."""
        key, replica = get.key, self._replica
        if not self._vouches(key, get.keyspace, get.epoch):
            return False
        try:
            told = replica.told(key)
            result = self._found(get) if told is None else self._plain(get, told)
        except UnreadableRecord:
            return False
        if result is None or (get.watermark and not self._has_passed(get)):
            return False
        self._ops.out.answer(session, result, durable=replica.is_dirty(key))
        return True

    def _plain(self, get: ClientGet, told: VisibleValue) -> GetResult | None:
        """Return what nearly every read is told; None: its session has seen more."""
        value, stamp, expires_ms, is_tombstone, vector, digest = told
        sealed = seal_vector(self._cluster_key, get.key, vector)
        if get.seen is not NOTHING_SEEN and get.sealed != sealed:
            context = decode_pairs(vector, 0, len(vector) // 16, 0)
            if not covers_all(context, get.seen):
                return None
        is_absence = is_tombstone or 0 < expires_ms <= self._ops.wall_ms
        shown = None if is_absence else value
        digest = digest or _NOTHING_HELD
        return _new(GetResult, (get.id, shown, sealed, stamp, _AGREED, None, expires_ms, digest))

    def _found(self, get: ClientGet) -> GetResult | None:
        """Return the same of any record, or of none; None also of several versions. Raises:
        Unreadable."""
        held = self._replica.held(get.key) or b""
        record = decode(get.key, held, is_verified=True) if held else EMPTY
        if (held and len(record.versions) != 1) or not covers_all(record.context, get.seen):
            return None
        value, sealed, stamp, expires_ms = None, b"", 0, 0
        if record.versions:
            (version,), now_ms = record.versions, self._ops.wall_ms
            version = shown(record, now_ms) if version.type_tag else version
            value = None if version.is_absence(now_ms) else version.value
            stamp, expires_ms = version.timestamp, version.expires_ms
        if record.context != NOTHING_SEEN:
            sealed = seal_context(self._cluster_key, get.key, record.context)
        digest = (digest_of(held) if held else 0) or _NOTHING_HELD
        return GetResult(get.id, value, sealed, stamp, _AGREED, None, expires_ms, digest)

    def on_digests(self, session: SessionId, asks: Sequence[ClientDigest]) -> None:
        """Tell a client digests of what is held."""
        answer, replica = self._ops.out.answer, self._replica
        for number, key, keyspace, epoch in asks:
            digest = NO_DIGEST
            if self._vouches(key, keyspace, epoch):
                with suppress(UnreadableRecord):
                    digest = replica.digest(key) or _NOTHING_HELD
            told = _new(DigestResult, (number, digest))
            answer(session, told, durable=replica.is_dirty(key))

    def _vouches(self, key: StorageKey, keyspace: Keyspace, epoch: int) -> bool:
        """Say whether a coordinator would go by what is held here alone."""
        replica = self._replica
        topology, proving = replica.topology, replica.proving
        if epoch != topology.epoch or keyspace.other is not None or not self.has_met:
            return False
        partition = partition_of_key(key, topology.partition_bits)
        if replica.number not in topology.owner_numbers[partition][: keyspace.n]:
            return False
        if topology.transfers and topology.transfer(partition) is not None:
            return False
        return proving.is_whole or proving.is_proven(partition)

    def _has_passed(self, get: ClientGet) -> bool:
        """Say whether all has been here that a client asks for beside a context."""
        partition = partition_of_key(get.key, self._replica.topology.partition_bits)
        return self._replica.floors.has_passed(partition, open_watermark(get.watermark))
