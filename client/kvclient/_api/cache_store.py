"""The storage of the Django cache backend: atomic operations on the keys of one keyspace.

A cache mixes unconditional writes (`set`) with conditional ones (`add`, `incr`) on the same key.
Plain puts would make the conditional ones inexact, so every write here is decided by Paxos. Reads
are plain gets, which see every such write that has succeeded.

Invariants:
- No key gets a plain write, except in the subclass of `kvclient._api.local_cache_store`. The result
  of `get_or_set` is a fill (kvproto.formats.fills), which loses to every concurrent write.
- Every delete leaves a tombstone, also for an absent key, whose value may be being computed.
- A write takes effect at most once, however often it is retried.
- A failure is raised, and is never returned as an absent key.
- A value that the nodes refuse, as they do one that is too large, is left out of the cache together
  with the value that it was to replace. Only a `required` value raises the error.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import TypeVar

from kvclient._api.cache_miss import range_marker
from kvclient._api.client import Client
from kvclient._base.forks import ForkAware, notice_fork, survive
from kvclient._base.randomness import RANDOM
from kvclient._base.threads import map_concurrently
from kvclient._calls import conditions, responses, validation
from kvclient._calls.connection_base import LEAST_S
from kvclient._calls.first_fills import fill_after, is_stored
from kvclient._calls.formats import Format
from kvclient._routing.conditional import ConditionalOperation
from kvclient._routing.operation import Operation
from kvclient.errors import (
    ClusterReplaced,
    ConditionFailed,
    InvalidRequest,
    KVError,
    Overloaded,
    PartialFailure,
    PermissionDenied,
    Timeout,
    Unavailable,
    Uncertain,
    UnknownKeyspace,
)
from kvclient.results import Latest
from kvproto.formats.conditional import Action, Condition, ConditionalRequest, Verdict
from kvproto.formats.reasons import Reason
from kvproto.policy.backoff import backoff
from kvproto.process.real_time import monotonic

T = TypeVar("T")
log = logging.getLogger("kvclient")

_PAUSE_S = 0.005, 0.25
_LEASE_S, _WAIT_S = 5, 30
_CONCURRENT_WRITES = 16
_KEYS_PER_STEP = 1_000
"""The number of keys that `clear` lists before it deletes them."""
INTEGER = re.compile(rb"-?\d+")

TRANSIENT = (Overloaded, Timeout, Unavailable, Uncertain)
"""The errors of a cluster that cannot serve a request at the moment."""


class CacheClient(Client):
    """A client with the writes that the public API has no call for."""

    @property
    def has_connected(self) -> bool:
        """Whether the client has ever reached its cluster."""
        return self._connection.cluster is not None

    def overwrite(self, key: bytes, value: bytes, ttl: float, timeout: float) -> int:
        """Store a value whatever the key holds, and return its version."""
        request = ConditionalRequest(Action.PUT)
        operation = conditions.put(self._name, self._full_name(key), request, value, ttl)
        return self._write_conditionally(operation, conditions.version_of, timeout)

    def add_to(self, key: bytes, amount: int, timeout: float) -> int:
        """Add to an existing integer, and return the sum. The key keeps its expiry."""
        request = ConditionalRequest(Action.ADD, Condition.PRESENT, amount=amount)
        operation = ConditionalOperation(self._name, self._full_name(key), request)
        return self._write_conditionally(operation, _sum_of, timeout)

    def renew_integer(self, key: bytes, ttl: float, timeout: float) -> int:
        """Give an existing integer a new TTL whatever its value, by adding 0 to it."""
        request = ConditionalRequest(Action.ADD, Condition.PRESENT)
        operation = conditions.put(self._name, self._full_name(key), request, b"", ttl)
        return self._write_conditionally(operation, _sum_of, timeout)

    def fill_if_absent(self, key: bytes, value: bytes, ttl: float, timeout: float) -> int:
        """Store a value without Paxos, or raise ConditionFailed if the key has or gets another."""
        deadline, connection = monotonic() + timeout, self._connection
        get = validation.get(self._name, key, None)
        connection.finish(get, timeout, None)
        if responses.value_of(get) is not None:
            raise ConditionFailed("the key exists", version=get.timestamp)
        fill = fill_after(get, value, validation.ttl_milliseconds(ttl), connection)
        connection.finish(fill, max(LEAST_S, deadline - monotonic()), None)
        return connection.result(None, fill, _timestamp_of)

    def delete_absent(self, key: bytes, timeout: float) -> int:
        """Write a tombstone, or raise ConditionFailed if the key exists."""
        request = ConditionalRequest(Action.DELETE, Condition.ABSENT, is_raw=True)
        operation = ConditionalOperation(self._name, self._full_name(key), request)
        return self._write_conditionally(operation, conditions.version_of, timeout)

    def compute_once(
        self, key: bytes, compute: Callable[[], T], ttl: float, form: Format[T], prefix: bytes
    ) -> T:
        """Run `get_or_set` for a key that has this prefix."""
        return self._get_or_set(
            form, key, compute, ttl=ttl, lease=_LEASE_S, wait=_WAIT_S, timeout=None, group=prefix
        )

    def invalidate_computations(self, prefix: bytes, timeout: float) -> None:
        """Keep the running calls of `compute_once` with this prefix from storing their results."""
        marker = range_marker(prefix)
        delete = validation.delete(self._name, marker.key, None, collection=marker.collection)
        self._connection.finish(delete, timeout, None)
        responses.require_answer(delete)

    def has_expired(self, found: Latest[bytes]) -> bool:
        """Return whether a value's expiry has passed by the cluster's time."""
        return 0 < found.expires_ms <= self._connection.wall_ms()


def _timestamp_of(fill: Operation) -> int:
    if not is_stored(fill):
        raise ConditionFailed("the key has just been written", version=fill.timestamp)
    return fill.timestamp


def _sum_of(operation: ConditionalOperation) -> int:
    if operation.result is not None and operation.result.verdict is not Verdict.WON:
        raise ConditionFailed("nothing was added", version=operation.result.version)
    return conditions.number_of(operation)


class CacheStore(ForkAware):
    """A thread-safe cache of bytes, which connects and creates its keyspace when it is first used.

    Each operation on a key is retried for `timeout_s`. TTLs are in seconds, or `math.inf`.
    """

    _consistency: str | None = None
    _resolve: str | None = None

    def __init__(self, url: str, keyspace: str, password: str | None, timeout_s: float) -> None:
        self.keyspace = keyspace
        self._timeout_s = timeout_s
        # All users of a site would share one session, whose reads could fail in a partition.
        self._new_client = partial(
            CacheClient, url, keyspace=keyspace, password=password, session=False, lazy=True,
            consistency=self._consistency,
        )  # fmt: skip
        self._client: CacheClient | None = None
        self._creating = threading.Lock()
        survive(self)

    def renew(self) -> None:
        """In a forked child, replace the lock, which a thread of the parent may hold."""
        self._creating = threading.Lock()

    def get(self, key: bytes) -> bytes | None:
        """Return a key's value, or None if it is absent."""
        return self._retry(lambda db, left_s: db.get(key, timeout=left_s))

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of the keys in order, with None for each absent key."""

        def read(db: CacheClient, left_s: float) -> list[bytes | None]:
            try:
                return db.get_many(keys, timeout=left_s)
            except PartialFailure as failure:
                raise next(iter(failure.errors.values())) from None

        return self._retry(read)

    def compute_once(
        self, key: bytes, compute: Callable[[], T], ttl: float, form: Format[T], prefix: bytes
    ) -> T:
        """Return the value of a key that `get` has missed, which only one caller computes.

        The result is not stored if the key is written, or `prefix` is cleared, meanwhile.
        """
        return self._current().compute_once(key, compute, ttl, form, prefix)

    def set(self, key: bytes, value: bytes, ttl: float, *, required: bool = False) -> bool:
        """Store a value, and return whether the nodes have accepted it."""
        try:
            self._retry(lambda db, left_s: self._overwrite(db, key, value, ttl, left_s))
        except InvalidRequest as error:
            if required:
                raise
            self.delete(key)
            _warn_of_refusal(key, error)
            return False
        return True

    def set_many(self, values: Mapping[bytes, bytes], ttl: float) -> list[bool]:
        """Store several values, each by itself, and return the results of `set`."""
        return for_each(lambda key: self.set(key, values[key], ttl), list(values))

    def add(self, key: bytes, value: bytes, ttl: float, *, required: bool = False) -> bool:
        """Store a value if the key is absent, and return whether it was stored."""
        try:
            return self._holds(lambda db, left_s: self._insert(db, key, value, ttl, left_s))
        except InvalidRequest as error:
            # Without a connection, the settings are at fault.
            if required or self._client is None or not self._client.has_connected:
                raise
            _warn_of_refusal(key, error)
            return False

    def incr(self, key: bytes, amount: int) -> int:
        """Add to a decimal integer, and return the sum.

        Raises:
            ConditionFailed: The key is absent (`version` is 0), its value is not an integer, or the
                sum does not fit in 64 bits.
        """
        return self._retry(lambda db, left_s: db.add_to(key, amount, left_s))

    def touch(self, key: bytes, ttl: float) -> bool:
        """Give a key a new TTL, and return whether it exists."""
        found = self._retry(lambda db, left_s: db.get_latest(key, timeout=left_s))
        if found is None:
            return False
        is_integer = INTEGER.fullmatch(found.value)

        def rewrite(db: CacheClient, left_s: float) -> int:
            if is_integer:
                return db.put_if(key, found.value, equals=found.value, ttl=ttl, timeout=left_s)
            return db.put_if(key, found.value, version=found.version, ttl=ttl, timeout=left_s)

        if self._holds(rewrite):
            return True
        # Retrying could starve, and is not needed. Every write but `incr` replaces the TTL, so this
        # call counts as having happened just before the write that overtook it.
        if is_integer and self._holds(lambda db, left_s: db.renew_integer(key, ttl, left_s)):
            return True
        # An expiry is no such write. The key may be absent now, or may have been stored again.
        return self.touch(key, ttl) if self._current().has_expired(found) else True

    def delete(self, key: bytes) -> bool:
        """Delete a key, and return whether it existed."""

        def remove(db: CacheClient, left_s: float) -> int:
            return db.delete_if(key, present=True, timeout=left_s)

        if self._holds(remove):
            return True
        # If both fail, others have stored and deleted the key, so it has a new tombstone as well.
        is_absent = self._holds(lambda db, left_s: db.delete_absent(key, left_s))
        return not is_absent and self._holds(remove)

    def delete_many(self, keys: Sequence[bytes]) -> None:
        """Delete several keys, each by itself."""
        for_each(self.delete, keys)

    def clear(self, prefix: bytes) -> None:
        """Delete every key with this prefix that exists throughout the call."""

        def list_from(
            cursor: str | None, db: CacheClient, left_s: float
        ) -> tuple[list[bytes], str]:
            scan = db.keys(prefix=prefix, cursor=cursor, timeout=left_s)
            return list(islice(iter(scan), _KEYS_PER_STEP)), scan.cursor

        self._retry(lambda db, left_s: db.invalidate_computations(prefix, left_s))
        cursor: str | None = None
        while cursor != "":
            keys, cursor = self._retry(partial(list_from, cursor))
            self.delete_many(keys)

    def _overwrite(
        self, db: CacheClient, key: bytes, value: bytes, ttl: float, left_s: float
    ) -> object:
        return db.overwrite(key, value, ttl, left_s)

    def _insert(
        self, db: CacheClient, key: bytes, value: bytes, ttl: float, left_s: float
    ) -> object:
        """Store a value, or raise ConditionFailed if the key exists."""
        return db.put_if(key, value, absent=True, ttl=ttl, timeout=left_s)

    def _holds(self, write: Callable[[CacheClient, float], object]) -> bool:
        """Run a conditional write, and return whether its condition held."""
        try:
            self._retry(write)
        except ConditionFailed:
            return False
        return True

    def _retry(self, call: Callable[[CacheClient, float], T]) -> T:
        """Repeat a call, which takes the seconds that are left, until it has a definite result.

        The client retries too, but gives up early when many of its operations fail at once, as they
        do when a node dies.
        """
        deadline, pauses = monotonic() + self._timeout_s, 0
        uncertain: Uncertain | None = None
        is_missing = False

        def left_s() -> float:
            return max(LEAST_S, deadline - monotonic())

        while True:
            db = self._client or self._current()
            try:
                if is_missing:
                    self._create_keyspace(db, left_s())
                    is_missing = False
                if uncertain is None:
                    return call(db, left_s())
                result: T = uncertain.resolve(timeout=left_s())
                return result
            except (*TRANSIENT, UnknownKeyspace) as error:
                if isinstance(error, ClusterReplaced):
                    self._discard(db)
                pause_s = backoff(RANDOM.uniform, *_PAUSE_S, pauses, least=0.5)
                if left_s() <= pause_s + LEAST_S:
                    raise
                if isinstance(error, UnknownKeyspace):
                    is_missing = True
                elif isinstance(error, Uncertain) and not is_missing:
                    uncertain = error
            time.sleep(pause_s)
            pauses += 1

    def _current(self) -> CacheClient:
        notice_fork()
        with self._creating:
            try:
                self._client = self._client or self._new_client(timeout=self._timeout_s)
            except KVError as error:
                # Django's error reports show every frame's variables, and some hold the password.
                raise error.with_traceback(None) from None
            return self._client

    def _discard(self, db: CacheClient) -> None:
        """Stop using a client. It closes itself once the other threads have let go of it."""
        with self._creating:
            if self._client is db:
                self._client = None

    def _create_keyspace(self, db: CacheClient, timeout_s: float) -> None:
        try:
            db.create_keyspace(
                self.keyspace, sloppy=False, consistency=self._consistency, resolve=self._resolve,
                exist_ok=True, timeout=timeout_s,
            )  # fmt: skip
        except InvalidRequest as error:
            # An administrator has just created it. The cache uses a keyspace with any settings.
            if error.reason is not Reason.KEYSPACE_EXISTS:
                raise
        except PermissionDenied as error:
            command = f"kvnode keyspace create {self.keyspace}"
            if self._consistency:
                command += f" --consistency {self._consistency} --resolve {self._resolve}"
            raise PermissionDenied(
                f"the cache's keyspace {self.keyspace} does not exist, and this user may not "
                f"create it; ask an administrator to run `{command}`"
            ) from error


def _warn_of_refusal(key: bytes, error: InvalidRequest) -> None:
    log.warning("the value of %r was not cached: %s", key, error)


def for_each(write: Callable[[bytes], T], keys: Sequence[bytes]) -> list[T]:
    """Write the keys concurrently, so that they share round trips and syncs. Stop at an error."""
    return map_concurrently(write, keys, threads=_CONCURRENT_WRITES)
