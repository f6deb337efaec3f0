"""What a client has seen, so that its reads never go back and its writes replace what it read.

Decides which context and which watermark travel with an operation. Laws: a context is forgotten
only into a watermark that covers it, or is counted in `forgotten`; what is remembered of a key
never shrinks; an export and its resumption send the same bytes. Tests:
tests/unit/client/sessions/test_session.py. Source: Terry et al., "Session Guarantees for Weakly
Consistent Replicated Data" (1994); docs/client.md. Left out: checking a context's MAC (nodes do),
and judging whether an answer covers what was sent (nodes keep asking until it does).

A context is opaque but for its shape: a format byte (1), how many of the pairs are single dots (2
bytes), pairs of actor and counter (16 bytes, little endian, single dots last), a MAC of 16 bytes.
What was seen counts a single dot like a pair, and what a context covers counts none: a watermark
may ask for more than was seen, never for less.
"""

from __future__ import annotations

import struct
import threading
import zlib
from collections import OrderedDict
from collections.abc import Iterable, Sequence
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
from kvclient._sessions.write_ids import WriteIds
from kvclient.bounds import BOUNDS, Bounds
from kvclient.errors import InvalidRequest
from kvproto.token import partition_of, token

CONTEXT_FORMAT = 1
CONTEXT_HEAD_BYTES = 3
MAC_BYTES = 16
_PAIR = Struct("<QQ")
_DOTS = Struct("<H")

Pairs = dict[int, int]
Answer = tuple[tuple[str, Name], int, bytes, bytes, bytes]
"""Whose it is, by keyspace and key; its partition; its context; context and watermark that were
sent."""
_NOTHING_SEEN = b"", b""


class _Entry(NamedTuple):
    context: bytes
    partition: int
    beside: bytes  # pairs seen that the context does not cover: concurrent answers


def _seen(item: tuple[tuple[str, Name], _Entry]) -> SeenVersions:
    name, entry = item
    return SeenVersions(*name, entry.context, entry.beside)


def pairs_of(context: bytes) -> Pairs | None:
    """Return actor to highest counter of a context, or None if its format is unknown."""
    body = len(context) - CONTEXT_HEAD_BYTES - MAC_BYTES
    if body < 0 or body % _PAIR.size or context[0] != CONTEXT_FORMAT:
        return None
    highest: Pairs = {}
    for actor, counter in _PAIR.iter_unpack(context[CONTEXT_HEAD_BYTES:-MAC_BYTES]):
        highest[actor] = max(counter, highest.get(actor, 0))
    return highest


def seen_in(context: bytes) -> tuple[Pairs, frozenset[tuple[int, int]]]:
    """Return actor to the counter up to which a context covers all, and its single dots."""
    if pairs_of(context) is None:
        return {}, frozenset()
    (dots,) = _DOTS.unpack_from(context, 1)
    pairs = list(_PAIR.iter_unpack(context[CONTEXT_HEAD_BYTES:-MAC_BYTES]))
    end = max(0, len(pairs) - dots)
    return dict(pairs[:end]), frozenset(pairs[end:])


def lacking(context: bytes, other: bytes) -> Pairs:
    """Return the pairs that are to be asked for where only `other` is known to be covered."""
    upto, dots = seen_in(context)
    other_upto, other_dots = seen_in(other)
    missing = _beyond(upto.items(), other_upto)
    for actor, counter in sorted(dots - other_dots):
        if other_upto.get(actor, 0) < counter:
            missing[actor] = max(counter, missing.get(actor, 0))
    return missing


def _overreach(context: bytes, other: bytes) -> int:
    """Return how many writes `lacking` asks for that are not in `context`."""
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
    """Return pairs as they travel: 16 bytes each."""
    return b"".join(_PAIR.pack(actor, counter) for actor, counter in pairs)


def _beyond(pairs: Iterable[tuple[int, ...]], cover: Pairs) -> Pairs:
    return {actor: counter for actor, counter in pairs if cover.get(actor, 0) < counter}


class Session(ForkAware):
    """The contexts last returned, by key, and a watermark of those that no longer fit.

    Safe to use from threads; a forked child goes on from what was seen before. Past its bounds the
    oldest pairs of the watermark are dropped and `forgotten` counts them: for keys they came from,
    reads may then go back.
    """

    def __init__(self, token: str | None = None, *, bounds: Bounds = BOUNDS) -> None:
        self.forgotten = 0
        self.lost = 0
        """Keys of which it has seen more than the cluster has any more, backups put back; those
        are read as they are since."""
        self.cluster_id = b""
        self.is_bound = False
        """Whether it is known to be this cluster's."""
        self.write_ids: WriteIds | None = None
        """Names for its writes; the engine gives them, with its first one."""
        self._bounds = bounds
        self._lock = threading.RLock()
        """Reentrant, since a program may fork in a __del__, which runs anywhere."""
        self._partition_bits = 0
        self._entries: OrderedDict[tuple[str, Name], _Entry] = OrderedDict()
        self._marks: dict[int, Pairs] = {}
        self._packed: dict[int, bytes] = {}
        self._pair_count = 0
        if token is not None:
            self._resume(token)
        survive(self)

    def pause(self) -> None:
        """The program is about to fork."""
        self._lock.acquire()

    def resume(self) -> None:
        """It has, and this is the parent."""
        self._lock.release()

    def renew(self) -> None:
        """In a forked child: its writes are not the parent's, and need names of their own."""
        self._lock = threading.RLock()
        self.write_ids = None

    def bind(self, cluster_id: bytes, partition_bits: int) -> None:
        """Tie the session to its cluster. Raises: InvalidRequest if it came from another one."""
        with self._lock:
            if self.cluster_id not in (b"", cluster_id):
                raise InvalidRequest("the session token belongs to another cluster")
            self.cluster_id, self._partition_bits = cluster_id, partition_bits
            self.is_bound = True

    def recall(self, keyspace: str, key: Name, partition: int) -> tuple[bytes, bytes]:
        """Return the context and the watermark to send with an operation on a key."""
        with self._lock:
            entry = self._entries.get((keyspace, key))
            if entry is not None:
                return entry.context, entry.beside
            return self._recall_unknown(partition)

    def recall_all(self, keys: Sequence[tuple[str, Name, int]]) -> Sequence[tuple[bytes, bytes]]:
        """The same of several keys, each with its keyspace before it and its partition behind."""
        with self._lock:
            if not (self._entries or self._marks):
                return [_NOTHING_SEEN] * len(keys)
            found = [self._entries.get((keyspace, key)) for keyspace, key, _ in keys]
            return [
                self._recall_unknown(partition) if entry is None else (entry.context, entry.beside)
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
        """Take in the context of an answer that covers `sent` and, if a read's, `watermark`."""
        self.remember_all([((keyspace, key), partition, context, sent, watermark)])

    def remember_all(self, answers: Iterable[Answer]) -> None:
        """The same of several answers, in order."""
        entries = self._entries
        with self._lock:
            for name, partition, context, sent, watermark in answers:
                if not context:
                    continue
                old = entries.get(name)
                if old is None:
                    beside = self._beside(partition, context, watermark)
                    entries[name] = _Entry(context, partition, beside)
                elif old.beside or old.context != context:
                    if old.context == sent and old.beside == watermark:
                        entries[name] = _Entry(context, partition, b"")
                    else:
                        entries[name] = self._merged(old, context)
                entries.move_to_end(name)
                if len(entries) > self._bounds.session_keys:
                    self._evict()

    def renounce(
        self, keyspace: str, key: Name, partition: int, *, unmet: tuple[bytes, bytes], found: bytes
    ) -> bool:
        """Take the context `found` for all that was seen of a key, whatever that was, unless
        something else than `unmet` is sent with reads of the key by now (`recall`).

        Returns: whether something is certainly lost. What a watermark asks for may have been seen
        of other keys.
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

        Where it is longer than a token may be, keys that were not used for longest go into the
        watermark first, here too.
        """
        with self._lock:
            self._shorten()
            keys = [_seen(item) for item in self._entries.items()]
            marks = [(partition, self._packed_mark(partition)) for partition in self._marks]
            contents = TokenContents(self.cluster_id, self._partition_bits, keys, marks)
        return encoded(contents)

    def _beside(self, partition: int, context: bytes, covered: bytes) -> bytes:
        """What a key that comes back from the watermark must go on to carry of it."""
        if partition not in self._marks or self._packed_mark(partition) == covered:
            return b""
        return pack_pairs(_beyond(self._marks[partition].items(), seen_in(context)[0]).items())

    def _merged(self, old: _Entry, context: bytes) -> _Entry:
        """Answers that crossed: the later one leads, pairs that it lacks stand beside it.

        Or the earlier one, if less is asked for then that was not seen.
        """
        if pairs_of(context) is None or pairs_of(old.context) is None:
            return _Entry(context, old.partition, old.beside)
        if not lacking(context, old.context):
            return _Entry(old.context, old.partition, old.beside)
        lead, other = context, old.context
        if _overreach(other, lead) > _overreach(lead, other):
            lead, other = other, lead
        beside = _beyond(_PAIR.iter_unpack(old.beside), seen_in(lead)[0])
        for actor, counter in lacking(other, lead).items():
            beside[actor] = max(counter, beside.get(actor, 0))
        rest = sorted(beside.items())
        self.forgotten += max(0, len(rest) - self._partition_bound)
        return _Entry(lead, old.partition, pack_pairs(rest[-self._partition_bound :]))

    @property
    def _partition_bound(self) -> int:
        return self._bounds.session_partition_pairs

    def _evict(self) -> None:
        _, entry = self._entries.popitem(last=False)
        if not entry.context:
            return  # of a key that was never there, as far as anyone knows
        pairs = pairs_of(entry.context)
        if pairs is None:
            self.forgotten += 1
            return
        self._raise_mark(entry.partition, _PAIR.iter_unpack(entry.beside))
        # Actors grow with time: of one key, the oldest life goes first.
        self._raise_mark(entry.partition, sorted(pairs.items()))

    def _shorten(self) -> None:
        """Evict until a resumption would take what is exported."""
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
                # Taken out first, so that the order of the dict is from the stalest actor.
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
        for keyspace, key, context, beside in keys:
            hashed = key if isinstance(key, bytes) else key.collection
            partition = partition_of(token(keyspace, hashed), self._partition_bits)
            _PAIR.iter_unpack(beside)
            self._entries[keyspace, key] = _Entry(context, partition, beside)
            if len(self._entries) > self._bounds.session_keys:
                self._evict()
        for partition, packed in marks:
            self._raise_mark(partition, _PAIR.iter_unpack(packed))
