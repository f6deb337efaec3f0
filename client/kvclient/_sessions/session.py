"""Records the versions that a client has seen, for monotonic reads and so that writes replace them.

The session keeps a causal context (version vector) for each recently used key. When it evicts a
context, it folds it into a watermark, which is one summary vector per partition. Each operation is
sent with its key's context and watermark. The nodes verify the context's MAC, and ensure that the
response is at least as new as both.

Invariants:
- An evicted context is either covered by a watermark or counted in `forgotten`.
- The set of versions that the session has seen of a key never shrinks.
- A session resumed from a token sends the same bytes as the exported one.

The client knows only this much of a context's layout: a format byte (1), the number of dots (2
bytes), the (actor, counter) pairs (16 bytes each, little-endian, dots last), and a 16-byte MAC. An
actor is a writing node. A normal pair stands for all of the actor's writes up to the counter, and a
dot for one single write. When computing what the session has seen, a dot is treated like a normal
pair. When computing what a context covers, it is ignored. A watermark may therefore require more
than was seen, but never less.

See Terry et al., "Session Guarantees for Weakly Consistent Replicated Data" (1994).
"""

from __future__ import annotations

import struct
import zlib
from _thread import RLock
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from functools import partial
from struct import Struct
from typing import NamedTuple

from kvclient._base.forks import ForkAware, survive
from kvclient._base.key_names import Name
from kvclient._sessions.tokens import (
    HEAD_BYTES,
    MARK_BYTES,
    SeenVersions,
    TokenContents,
    decoded,
    encoded,
    size_of,
)
from kvclient.bounds import BOUNDS, Bounds
from kvclient.errors import InvalidRequest
from kvproto.formats.token import partition_of, token

CONTEXT_FORMAT = 1
CONTEXT_HEAD_BYTES = 3
MAC_BYTES = 16
_PAIR = Struct("<QQ")
_DOTS = Struct("<H")

Pairs = dict[int, int]
Answer = tuple[tuple[str, Name], int, bytes, bytes, bytes]
"""A response as a session records it: (keyspace, key), the partition, the causal context returned,
and the context and partition summary (watermark) that the request carried.
"""
_NOTHING_SEEN = b"", b""


class _Entry(NamedTuple):
    context: bytes
    partition: int
    # Version vector entries, seen in concurrent responses, that `context` does not cover.
    extra: bytes


def _seen(item: tuple[tuple[str, Name], _Entry]) -> SeenVersions:
    name, entry = item
    return SeenVersions(*name, entry.context, entry.extra)


def pairs_of(context: bytes) -> Pairs | None:
    """Return a causal context as a version vector (the highest counter of each writing node), or
    None if its format is unknown.
    """
    body = len(context) - CONTEXT_HEAD_BYTES - MAC_BYTES
    if body < 0 or body % _PAIR.size or context[0] != CONTEXT_FORMAT:
        return None
    highest: Pairs = {}
    for actor, counter in _PAIR.iter_unpack(context[CONTEXT_HEAD_BYTES:-MAC_BYTES]):
        highest[actor] = max(counter, highest.get(actor, 0))
    return highest


def seen_in(context: bytes) -> tuple[Pairs, frozenset[tuple[int, int]]]:
    """Split a causal context into its version vector and its dots (ids of single writes outside the
    vector).
    """
    if pairs_of(context) is None:
        return {}, frozenset()
    (dots,) = _DOTS.unpack_from(context, 1)
    pairs = list(_PAIR.iter_unpack(context[CONTEXT_HEAD_BYTES:-MAC_BYTES]))
    end = max(0, len(pairs) - dots)
    return dict(pairs[:end]), frozenset(pairs[end:])


def lacking(context: bytes, other: bytes) -> Pairs:
    """Return the version vector entries of `context` that the context `other` does not cover."""
    upto, dots = seen_in(context)
    other_upto, other_dots = seen_in(other)
    missing = _beyond(upto.items(), other_upto)
    for actor, counter in sorted(dots - other_dots):
        if other_upto.get(actor, 0) < counter:
            missing[actor] = max(counter, missing.get(actor, 0))
    return missing


def _overreach(context: bytes, other: bytes) -> int:
    """Return how many unseen writes the session would require if it kept `other`, plus only the
    version vector entries of `context` that `other` lacks.
    """
    upto, dots = seen_in(context)
    other_upto, other_dots = seen_in(other)
    known = dots | other_dots
    return sum(
        counter - highest - sum(1 for dot in known if dot[0] == actor and highest < dot[1])
        for actor, counter in lacking(context, other).items()
        for highest in (max(upto.get(actor, 0), other_upto.get(actor, 0)),)
        if counter > highest
    )


def pack_pairs(pairs: Iterable[tuple[int, int]]) -> bytes:
    """Encode version vector entries (actor, counter) for the wire, in 16 bytes each."""
    return b"".join(_PAIR.pack(actor, counter) for actor, counter in pairs)


def _beyond(pairs: Iterable[tuple[int, ...]], cover: Pairs) -> Pairs:
    return {actor: counter for actor, counter in pairs if cover.get(actor, 0) < counter}


class Session(ForkAware):
    """Tracks the versions that a client has seen, to provide read-your-writes and monotonic reads.

    It keeps the latest causal context of each recently used key, and one summary (watermark) per
    partition for older keys. When the summaries exceed their limits, their oldest entries are
    dropped and counted in `forgotten`. Reads of the affected keys may then return older values.

    A session is thread-safe, and a forked child continues from what the parent had seen.
    Applications normally call only `export`; the client calls the other methods.

    Args:
        token: A token from `export`, to resume that session. None starts an empty one.
        bounds: The limits on the session's size.

    Raises:
        InvalidRequest: The token is damaged or of another version.
    """

    def __init__(self, token: str | None = None, *, bounds: Bounds = BOUNDS) -> None:
        self.forgotten = 0
        self.lost = 0
        """The number of keys for which the session had seen writes that the cluster has lost, for
        example in a restore from backup. Reads of these keys return the cluster's current state.
        """
        self.cluster_id = b""
        self.is_bound = False
        """Whether the session has been bound to a cluster."""
        self._bounds = bounds
        self._lock = RLock()
        """The lock is reentrant, because a fork takes it too, and a program may fork in a `__del__`
        that runs while it is held. It is native even under gevent, as the loop thread is.
        """
        self._partition_bits = 0
        self._entries: OrderedDict[tuple[str, Name], _Entry] = OrderedDict()
        self._marks: dict[int, Pairs] = {}
        self._packed: dict[int, bytes] = {}
        self._pair_count = 0
        if token is not None:
            self._resume(token)
        survive(self)

    def __reduce__(self) -> tuple[object, ...]:
        return partial(Session, bounds=self._bounds), (self.export() if self.cluster_id else None,)

    def pause(self) -> None:
        """Lock the session before a fork."""
        self._lock.acquire()

    def resume(self) -> None:
        """Unlock the session in the parent after a fork."""
        self._lock.release()

    def renew(self) -> None:
        """Replace the lock in a forked child."""
        self._lock = RLock()

    def bind(self, cluster_id: bytes, partition_bits: int) -> None:
        """Bind the session to a cluster.

        Args:
            cluster_id: The cluster's id.
            partition_bits: The base-2 logarithm of the cluster's number of partitions.

        Raises:
            InvalidRequest: The session belongs to another cluster.
        """
        with self._lock:
            if self.cluster_id not in (b"", cluster_id):
                raise InvalidRequest("the session token belongs to another cluster")
            self.cluster_id, self._partition_bits = cluster_id, partition_bits
            self.is_bound = True

    def recall(self, keyspace: str, key: Name, partition: int) -> tuple[bytes, bytes]:
        """Return what the session has seen of a key, to send with a request.

        Args:
            keyspace: The keyspace's name.
            key: The key, with its collection if it has one.
            partition: The key's partition.

        Returns:
            The key's causal context, and further version vector entries (the watermark) that the
            response must cover. Either may be empty.
        """
        with self._lock:
            entry = self._entries.get((keyspace, key))
            if entry is not None:
                return entry.context, entry.extra
            return self._recall_unknown(partition) if self._marks else _NOTHING_SEEN

    def recall_all(self, keys: Sequence[tuple[str, Name, int]]) -> Sequence[tuple[bytes, bytes]]:
        """Return what the session has seen of several keys.

        Args:
            keys: The (keyspace, key, partition) of each key.

        Returns:
            The result of `recall` for each key, in order.
        """
        with self._lock:
            if not (self._entries or self._marks):
                return [_NOTHING_SEEN] * len(keys)
            found = [self._entries.get((keyspace, key)) for keyspace, key, _ in keys]
            return [
                self._recall_unknown(partition) if entry is None else (entry.context, entry.extra)
                for entry, (_, _, partition) in zip(found, keys, strict=True)
            ]

    def _recall_unknown(self, partition: int) -> tuple[bytes, bytes]:
        if partition not in self._marks:
            return _NOTHING_SEEN
        return b"", self._packed_mark(partition)

    def remember(
        self,
        keyspace: str,
        key: Name,
        partition: int,
        *,
        context: bytes,
        sent: bytes,
        watermark: bytes = b"",
    ) -> None:
        """Record the causal context that a node returned for a key.

        Args:
            keyspace: The keyspace's name.
            key: The key, with its collection if it has one.
            partition: The key's partition.
            context: The context in the response. An empty one is ignored.
            sent: The context that the request carried. The response is at least as new.
            watermark: The further version vector entries that a read carried. The response covers
                them too.
        """
        self.remember_all([((keyspace, key), partition, context, sent, watermark)])

    def remember_all(self, answers: Iterable[Answer]) -> None:
        """Record several responses in order, as `remember` does.

        Args:
            answers: For each response: (keyspace, key), the partition, the context returned, and
                the context and watermark that the request carried.
        """
        entries = self._entries
        with self._lock:
            for name, partition, context, sent, watermark in answers:
                if not context:
                    continue
                old = entries.get(name)
                if old is None:
                    extra = self._extra_pairs(partition, context, watermark) if self._marks else b""
                    entries[name] = _Entry(context, partition, extra)
                elif old.extra or old.context != context:
                    if old.context == sent and old.extra == watermark:
                        entries[name] = _Entry(context, partition, b"")
                    else:
                        entries[name] = self._merged(old, context)
                entries.move_to_end(name)
                if len(entries) > self._bounds.session_keys:
                    self._evict()

    def renounce(
        self, keyspace: str, key: Name, partition: int, *, unmet: tuple[bytes, bytes], found: bytes
    ) -> bool:
        """Accept data loss for a key: replace what the session has seen with an older context.

        Args:
            keyspace: The keyspace's name.
            key: The key, with its collection if it has one.
            partition: The key's partition.
            unmet: The context and watermark that no replica could satisfy. If the session's state
                for the key has changed since, this method does nothing.
            found: The context of the versions that still exist.

        Returns:
            Whether a write was certainly lost. An unsatisfied watermark does not prove that,
            because it also summarizes other keys of the partition.
        """
        with self._lock:
            if self.recall(keyspace, key, partition) != unmet:
                return False
            self._entries[keyspace, key] = _Entry(found, partition, b"")
            self._entries.move_to_end((keyspace, key))
            if len(self._entries) > self._bounds.session_keys:
                self._evict()
            is_lost = bool(lacking(unmet[0], found))
            self.lost += is_lost
        return is_lost

    def export(self) -> str:
        """Return the session as an opaque token, for `Client(..., session=token)`.

        If the token would be too long, the least recently used keys are first folded into
        per-partition summaries. That also changes this session.

        Returns:
            The token, as ASCII text.
        """
        with self._lock:
            self._shorten()
            keys = [_seen(item) for item in self._entries.items()]
            marks = [(partition, self._packed_mark(partition)) for partition in self._marks]
            contents = TokenContents(self.cluster_id, self._partition_bits, keys, marks)
        return encoded(contents)

    def _extra_pairs(self, partition: int, context: bytes, covered: bytes) -> bytes:
        """Return the entries of the partition's summary vector (watermark) that `context` does not
        cover. A newly tracked key must keep requiring them.
        """
        if partition not in self._marks or self._packed_mark(partition) == covered:
            return b""
        return pack_pairs(_beyond(self._marks[partition].items(), seen_in(context)[0]).items())

    def _merged(self, old: _Entry, context: bytes) -> _Entry:
        """Combine the causal contexts of two concurrent responses for one key.

        Contexts are signed, so one is kept intact, and the version vector entries that only the
        other has are stored next to it. The later context is kept, unless keeping the earlier one
        makes the session require fewer writes that it never saw.
        """
        if pairs_of(context) is None or pairs_of(old.context) is None:
            return _Entry(context, old.partition, old.extra)
        if not lacking(context, old.context):
            return _Entry(old.context, old.partition, old.extra)
        lead, other = context, old.context
        if _overreach(other, lead) > _overreach(lead, other):
            lead, other = other, lead
        extra = _beyond(_PAIR.iter_unpack(old.extra), seen_in(lead)[0])
        for actor, counter in lacking(other, lead).items():
            extra[actor] = max(counter, extra.get(actor, 0))
        rest = sorted(extra.items())
        self.forgotten += max(0, len(rest) - self._partition_bound)
        return _Entry(lead, old.partition, pack_pairs(rest[-self._partition_bound :]))

    @property
    def _partition_bound(self) -> int:
        return self._bounds.session_partition_pairs

    def _evict(self) -> None:
        _, entry = self._entries.popitem(last=False)
        if not entry.context:
            return  # the key is not known to have ever existed
        pairs = pairs_of(entry.context)
        if pairs is None:
            self.forgotten += 1
            return
        self._raise_mark(entry.partition, _PAIR.iter_unpack(entry.extra))
        # Sort by actor id: ids grow over time, so the oldest writer's entry is dropped first if the
        # partition's summary overflows.
        self._raise_mark(entry.partition, sorted(pairs.items()))

    def _shorten(self) -> None:
        """Evict keys until the exported token is small enough to be resumed."""
        room = self._bounds.session_token_bytes - HEAD_BYTES
        size = sum(size_of(_seen(item)) for item in self._entries.items())
        while size + len(self._marks) * MARK_BYTES + self._pair_count * _PAIR.size > room:
            if not self._entries:
                return
            size -= size_of(_seen(next(iter(self._entries.items()))))
            self._evict()

    def _raise_mark(self, partition: int, pairs: Iterable[tuple[int, ...]]) -> None:
        mark = self._marks.setdefault(partition, {})
        before = len(mark)
        for actor, counter in pairs:
            if mark.get(actor, 0) < counter:
                # Remove and reinsert, so that the dict stays ordered from the least recently
                # updated actor.
                mark.pop(actor, None)
                mark[actor] = counter
        self._pair_count += len(mark) - before
        self._packed.pop(partition, None)
        while len(mark) > self._partition_bound:
            self._drop_pair(partition)
        while self._pair_count > self._bounds.session_pairs:
            self._drop_pair(next(iter(self._marks)))

    def _drop_pair(self, partition: int) -> None:
        mark = self._marks[partition]
        del mark[next(iter(mark))]
        self._packed.pop(partition, None)
        self._pair_count -= 1
        self.forgotten += 1
        if not mark:
            del self._marks[partition]

    def _packed_mark(self, partition: int) -> bytes:
        packed = self._packed.get(partition)
        if packed is None:
            packed = self._packed[partition] = pack_pairs(self._marks[partition].items())
        return packed

    def _resume(self, exported: str) -> None:
        try:
            self._load(decoded(exported, self._bounds.session_token_bytes))
        except (ValueError, struct.error, zlib.error) as exc:
            raise InvalidRequest("the session token is damaged or of another version") from exc

    def _load(self, contents: TokenContents) -> None:
        self.cluster_id, self._partition_bits, keys, marks = contents
        for keyspace, key, context, extra in keys:
            hashed = key if isinstance(key, bytes) else key.collection
            partition = partition_of(token(keyspace, hashed), self._partition_bits)
            _PAIR.iter_unpack(extra)
            self._entries[keyspace, key] = _Entry(context, partition, extra)
            if len(self._entries) > self._bounds.session_keys:
                self._evict()
        for partition, packed in marks:
            self._raise_mark(partition, _PAIR.iter_unpack(packed))
