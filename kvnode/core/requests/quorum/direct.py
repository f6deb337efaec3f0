"""Serves direct reads, in which a client asks r replicas itself instead of using a coordinator.

If r replicas return the same digest, a coordinator would have found a single record on those
replicas and returned it. A replica therefore answers only if a coordinator would count its answer:

- The replica is one of those that reads use, and the partition is not moving.
- Its topology epoch equals the client's, and therefore that of the other replicas that answer.
- It has connected to another node since it started, and has caught up on the partition (is proven).
- No other node may hold hints for it (it is not behind).
- Its record is readable and durable, and not in a lost range.

The replica that is asked for the value also checks that the record has at most one version and
covers the session's context. Otherwise it coordinates an ordinary quorum read.

kvclient._routing.direct_reads is the client's side. See Dynamo (SOSP 2007), section 6.4.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages.events import ClientDigest, ClientGet, DigestResult, GetResult, SessionId
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.ring.topology import Keyspace
from kvnode.core.typed_keys import type_in
from kvnode.core.versions.context import open_watermark, sign_context, sign_vector
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, covers_all
from kvnode.core.versions.record import VisibleValue, decode, decode_pairs, digest_of
from kvnode.core.versions.resolve import Confidence
from kvnode.core.versions.types.table import visible

NO_DIGEST = 0
"""The digest that a node returns when its record of a key must not count towards r."""
_NOTHING_HELD = 1
_AGREED = Confidence.AGREED  # Looked up once, because access to enum members is slow.


class DirectReader:
    """Answers direct reads, in which a client compares the replicas itself, from the local
    store.
    """

    __slots__ = ("_cluster_key", "_ops", "_replica", "has_met")

    def __init__(self, ops: Operations, replica: Replica, cluster_key: bytes) -> None:
        self._ops = ops
        self._replica = replica
        self._cluster_key = cluster_key
        self.has_met = False
        """Whether this process has connected to any peer since it started. Until then it cannot
        know whether its own data directory is outdated.
        """

    def on_get(self, session: SessionId, get: ClientGet) -> bool:
        """Send a client the local value and its digest. Return False if a quorum read is needed."""
        key, replica = get.key, self._replica
        if not self.is_authoritative(key, get.keyspace, get.epoch):
            return False
        try:
            visible = replica.visible_value(key)
            result = self._found(get) if visible is None else self._plain(get, visible)
        except UnreadableRecord:
            return False
        if result is None or (get.watermark and not self._has_passed(get)):
            return False
        if get.keyspace.max_bytes:
            self._ops.usage.on_read(session, get, is_hit=result.value is not None)
        self._ops.out.answer(session, result, durable=replica.is_dirty(key))
        return True

    def _plain(self, get: ClientGet, visible: VisibleValue) -> GetResult | None:
        """Return the read result for a record with one ordinary version.

        Returns None if the client's session has already seen a newer version.
        """
        value, stamp, expires_ms, is_tombstone, vector, digest = visible
        sealed = sign_vector(self._cluster_key, get.key, vector)
        if get.seen is not NOTHING_SEEN and get.sealed != sealed:
            context = decode_pairs(vector, 0, len(vector) // 16, 0)
            if not covers_all(context, get.seen):
                return None
        is_absence = is_tombstone or 0 < expires_ms <= self._ops.wall_ms
        shown = None if is_absence else value
        digest = digest or _NOTHING_HELD
        return GetResult(get.id, shown, sealed, stamp, _AGREED, None, expires_ms, digest)

    def _found(self, get: ClientGet) -> GetResult | None:
        """Return the read result by decoding the whole record, or None if a quorum read is needed.

        This general path also handles absent keys and typed values.

        Raises:
            UnreadableRecord: The local record is damaged.
        """
        held = self._replica.held(get.key) or b""
        record = decode(get.key, held, is_verified=True) if held else EMPTY
        if (held and len(record.versions) != 1) or not covers_all(record.context, get.seen):
            return None
        value, sealed, stamp, expires_ms = None, b"", 0, 0
        if record.versions:
            now_ms = self._ops.wall_ms
            (version,) = visible(record, now_ms)
            value = None if version.is_absence(now_ms) else version.value
            if type_in(value) is not None:
                return None  # The quorum read reports the wrong type.
            stamp, expires_ms = version.timestamp, version.expires_ms
        if record.context != NOTHING_SEEN:
            sealed = sign_context(self._cluster_key, get.key, record.context)
        digest = (digest_of(held) if held else 0) or _NOTHING_HELD
        return GetResult(get.id, value, sealed, stamp, _AGREED, None, expires_ms, digest)

    def on_digests(self, session: SessionId, asks: Sequence[ClientDigest]) -> None:
        """Send a client the digests of local records."""
        answer, replica = self._ops.out.answer, self._replica
        for number, key, keyspace, epoch in asks:
            digest = NO_DIGEST
            if self.is_authoritative(key, keyspace, epoch):
                try:
                    digest = replica.digest(key) or _NOTHING_HELD
                except UnreadableRecord:
                    digest = NO_DIGEST
            result = DigestResult(number, digest)
            answer(session, result, durable=replica.is_dirty(key))

    def is_authoritative(
        self, key: StorageKey, keyspace: Keyspace, epoch: int, end: bytes = b""
    ) -> bool:
        """Return whether a coordinator would count this node's record of a key towards r.

        With `end`, that concerns all records from `key` up to `end`, within one partition.
        """
        replica = self._replica
        topology, proofs = replica.topology, replica.proofs
        if epoch != topology.epoch or keyspace.other is not None or not self.has_met:
            return False
        if replica.is_behind and keyspace.sloppy:
            return False
        partition = partition_of_key(key, topology.partition_bits)
        if replica.number not in topology.owner_numbers[partition][: keyspace.n]:
            return False
        if topology.transfers and topology.transfer(partition) is not None:
            return False
        if proofs.lost.reports and proofs.lost.includes(key, end or key + b"\0", keyspace.stored):
            return False
        return proofs.is_whole or proofs.is_proven(partition)

    def _has_passed(self, get: ClientGet) -> bool:
        """Return whether this node has seen every write in the request's watermark, which
        summarizes the writes that the client's session has seen.
        """
        partition = partition_of_key(get.key, self._replica.topology.partition_bits)
        return self._replica.node_clock.has_passed(partition, open_watermark(get.watermark))
