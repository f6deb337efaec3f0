"""A cache backend and a session engine for Django. docs/use/django.md describes their settings.

This is the only module of kvclient that imports Django.
"""

# ruff: noqa: ASYNC109 -- `timeout` is Django's name for a TTL
from __future__ import annotations

import hashlib
import math
import operator
import pickle
import re
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from django.contrib.sessions.backends import cache as cache_sessions
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

# isort: split
from asgiref.sync import sync_to_async  # It comes with Django, whose absence is the clearer error.

from kvclient._api.cache_breaker import CacheBreaker
from kvclient._api.cache_store import CacheStore
from kvclient._api.local_cache_store import LocalCacheStore
from kvclient._base.background import require_compute, result_of
from kvclient._calls import validation
from kvclient._calls.client_settings import parse_seeds
from kvclient._calls.formats import Format
from kvclient._calls.keyspace_view import DEFAULT_TIMEOUT_S
from kvclient.bounds import KEY_BYTES, TTL_S
from kvclient.errors import ConditionFailed, InvalidRequest, KVError
from kvproto.formats.conditional import NUMBER_MAX, NUMBER_MIN
from kvproto.formats.expiry import is_unix_time
from kvproto.text.url import from_environment

__all__ = ["KvnodeCache", "SessionStore"]

T = TypeVar("T")

_KEYSPACE = "django"
_OPTIONS = ("keyspace", "password", "ignore_outages", "local")
_IGNORING_TIMEOUT_S = 1.0
"""The default timeout of a call whose failure is ignored."""
_PREFIX = b"django:"
"""Begins every stored key, so that `clear` cannot delete anything that Django has not written."""
_SESSION_KEY = re.compile(r"(django\.contrib\.sessions\.cache(d_db)?)(.+)", re.DOTALL)
"""The key of a session, which ends in the user's cookie. `cached_db` keeps only a copy here."""

_stores: dict[tuple[str, str, str | None, float, bool], CacheStore] = {}
"""The stores of this process. Django creates a backend for each thread or asynchronous request."""
_breakers: dict[CacheStore, CacheBreaker] = {}


class KvnodeCache(BaseCache):  # type: ignore[misc]
    """Django's cache API on a kvnode keyspace. Django documents the methods and their arguments.

    Every method raises a `KVError` if the cluster cannot serve it within the URL's timeout. With
    `ignore_outages`, only `clear` and calls for sessions do so, and all others act as on a miss.
    With `local`, no call waits for another region, and none is atomic.

    Args:
        location: A kvnode URL, or the addresses of some nodes. Defaults to KVNODE_URL.
        params: The cache's entry in `CACHES`. `OPTIONS` can have `keyspace`, `password`,
            `ignore_outages` and `local`.

    Raises:
        ImproperlyConfigured: The location or an option is invalid.
    """

    def __init__(self, location: str | Iterable[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        self._store = _shared_store(location, options, DEFAULT_TIMEOUT_S)
        self._breaker = _shared_breaker(location, options)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return a key's value, or `default` if the key is absent."""
        stored = self._get(key, version)
        return default if stored is None else _decode(stored)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        names = {key: self._key(key, version) for key in keys}
        misses: list[bytes | None] = [None] * len(names)
        values = self._run(
            names, lambda store: store.get_many([*names.values()]), misses, is_read=True
        )
        found = zip(names, values, strict=True)
        return {key: _decode(stored) for key, stored in found if stored is not None}

    def get_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return a key's value, or store `default`. Of a function, all workers share one call."""
        if not callable(default):
            return super().get_or_set(key, default, timeout, version)
        require_compute(default)
        name, ttl = self._key(key, version), self._ttl(timeout)
        outage: tuple[CacheStore | None, bytes | None] = None, None
        store, stored = self._run(
            [key], lambda store: (store, store.get(name)), outage, is_read=True
        )
        if stored is not None:
            return _decode(stored)
        if store is None or not ttl:
            return result_of(default)
        return store.compute_once(name, default, ttl, Format("a pickle", _encode, _decode), _PREFIX)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether a key exists."""
        return self._get(key, version) is not None

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """Store a value. One that is too large only deletes the old value."""
        name, stored = self._key(key, version), _encode(value)
        if ttl := self._ttl(timeout):
            required = _is_only_copy(key)
            self._run([key], lambda store: store.set(name, stored, ttl, required=required), False)
        else:
            self._delete(key, name)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store several values, and return the keys of those that were not stored."""
        keys = {self._key(key, version): key for key in data}
        values = {name: _encode(data[key]) for name, key in keys.items()}
        if not (ttl := self._ttl(timeout)):
            self._run(data, lambda store: store.delete_many(list(values)), None)
            return []
        stored = self._run(data, lambda store: store.set_many(values, ttl), [False] * len(keys))
        results = zip(keys.values(), stored, strict=True)
        return [key for key, is_stored in results if not is_stored]

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Atomically store a value if the key is absent, and return whether it was."""
        name, stored = self._key(key, version), _encode(value)
        if ttl := self._ttl(timeout):
            required = _is_only_copy(key)
            return self._run(
                [key], lambda store: store.add(name, stored, ttl, required=required), False
            )
        return self._run([key], lambda store: store.get(name) is None, False, is_read=True)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Give a key a new timeout, and return whether it exists."""
        name, ttl = self._key(key, version), self._ttl(timeout)
        if not ttl:
            return self._delete(key, name)
        return self._run([key], lambda store: store.touch(name, ttl), False)

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Atomically add to an integer, keep its expiry, and return the sum.

        In an ignored outage the result is `delta`, so that `incr` after a failed `add` is no error.

        Raises:
            ValueError: The key is absent.
            TypeError: The value, `delta` or their sum is not a signed 64-bit integer.
        """
        name = self._key(key, version)
        if not NUMBER_MIN <= operator.index(delta) <= NUMBER_MAX:
            raise TypeError(f"delta must be a 64-bit integer, got {delta!r}")
        try:
            return self._run([key], lambda store: store.incr(name, delta), delta)
        except ConditionFailed as failure:
            if not failure.version:
                raise ValueError(f"Key '{key}' not found") from None
            raise TypeError(
                f"cannot add {delta} to {key!r}: its value and the sum must be 64-bit integers"
            ) from None

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a key, and return whether it existed."""
        return self._delete(key, self._key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete several keys."""
        names = {self._key(key, version): key for key in keys}
        self._run(names.values(), lambda store: store.delete_many(list(names)), None)

    def clear(self) -> None:
        """Delete all of Django's keys in the keyspace, whatever their prefix and version.

        Raises:
            ImproperlyConfigured: The keyspace is `default`.
        """
        if self._store.keyspace == "default":
            raise ImproperlyConfigured(
                "the cache refuses to clear the keyspace default; give it a keyspace of its own, "
                f"as in kvnode://HOST:PORT/{_KEYSPACE}"
            )
        self._store.clear(_PREFIX)

    # BaseCache builds the next five from single gets and sets, which is neither atomic nor fast.

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Run `get_or_set` in a thread."""
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Run `incr` in a thread."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Run `get_many` in a thread."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Run `set_many` in a thread."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Run `delete_many` in a thread."""
        await sync_to_async(self.delete_many)(keys, version)

    def _get(self, key: Any, version: int | None) -> bytes | None:
        name = self._key(key, version)
        return self._run([key], lambda store: store.get(name), None, is_read=True)

    def _delete(self, key: Any, name: bytes) -> bool:
        return self._run([key], lambda store: store.delete(name), False)

    def _run(
        self,
        keys: Iterable[Any],
        call: Callable[[CacheStore], T],
        fallback: T,
        *,
        is_read: bool = False,
    ) -> T:
        """Return the result of a call for these keys, or `fallback` in an outage that is ignored.

        For a session, a false miss would log the user out, and a lost delete would undo a logout.
        """
        if self._breaker is None or any(_SESSION_KEY.fullmatch(str(key)) for key in keys):
            return call(self._store)
        return self._breaker.run(call, fallback, is_read=is_read)

    def _key(self, key: Any, version: int | None) -> bytes:
        """Return the stored key. Only keys that end in a digest have the maximum length."""
        if session := _SESSION_KEY.fullmatch(str(key)):  # The web UI and the logs show keys.
            cookie = session[3].encode("utf-8", "surrogatepass")
            key = f"{session[1]}:{hashlib.sha256(cookie).hexdigest()}"
        text: str = self.make_and_validate_key(key, version)
        name = _PREFIX + text.encode("utf-8", "surrogatepass")
        if len(name) < KEY_BYTES:
            return name
        digest = hashlib.sha256(name).hexdigest().encode()
        return name[: KEY_BYTES - len(digest)] + digest

    def _ttl(self, timeout: Any) -> float:
        """Convert a timeout to seconds: 0 if the value expires at once, and infinity for never."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        if seconds is not None and is_unix_time(seconds, time.time()):
            raise InvalidRequest(
                f"timeout is a duration, but {seconds:.0f} looks like a Unix time: pass the "
                "seconds that remain, or None for no expiry"
            )
        return math.inf if seconds is None or seconds > TTL_S else max(0.0, float(seconds))


class SessionStore(cache_sessions.SessionStore):  # type: ignore[misc]
    """Django's cache session engine, except that a failure of the cluster fails the request.

    Django's own engine treats every error as a missing session, and deletes the user's cookie.
    """

    def load(self) -> Any:
        """Return the session's data, or begin an empty session if there is none."""
        try:
            data = self._cache.get(self.cache_key)
        except (KVError, ImproperlyConfigured):
            raise
        except Exception:  # noqa: BLE001 (unpickling can raise anything, and would do so each time)
            data = None
        if data is None:
            self._session_key = None
            return {}
        return data

    async def aload(self) -> Any:
        """Run `load` in a thread."""
        return await sync_to_async(self.load)()


def _is_only_copy(key: Any) -> bool:
    """Return whether a key holds a session that no database has."""
    session = _SESSION_KEY.fullmatch(str(key))
    return session is not None and not session[2]


def _flag(options: Mapping[str, Any], name: str) -> bool:
    if not isinstance(is_set := options.get(name, False), bool):
        raise ImproperlyConfigured(f"{name} must be True or False, got {is_set!r}")
    return is_set


def _shared_breaker(
    location: str | Iterable[str], options: Mapping[str, Any]
) -> CacheBreaker | None:
    if not _flag(options, "ignore_outages"):
        return None
    store = _shared_store(location, options, _IGNORING_TIMEOUT_S)
    return _breakers.get(store) or _breakers.setdefault(store, CacheBreaker(store, _PREFIX))


def _shared_store(
    location: str | Iterable[str], options: Mapping[str, Any], default_s: float
) -> CacheStore:
    if unknown := sorted(options.keys() - _OPTIONS):
        raise ImproperlyConfigured(
            f"KvnodeCache has no option {', '.join(unknown)}; OPTIONS takes "
            f"{', '.join(_OPTIONS)}, and the URL in LOCATION takes the client's settings"
        )
    text = location if isinstance(location, str) else ",".join(location)
    try:
        url = parse_seeds(text or None)
        # The keyspace in KVNODE_URL is the application's, so the cache does not use it.
        named = options.get("keyspace") or (text and url.keyspace) or _KEYSPACE
        keyspace = validation.keyspace_name(named)
        timeout_s = validation.timeout_seconds(url.timeout, default_s)
    except InvalidRequest as error:
        raise ImproperlyConfigured(f"invalid settings for KvnodeCache: {error}") from None
    settings = (text or from_environment() or "", keyspace, options.get("password"), timeout_s)
    is_local = _flag(options, "local")
    identity, store_class = (*settings, is_local), LocalCacheStore if is_local else CacheStore
    return _stores.get(identity) or _stores.setdefault(identity, store_class(*settings))


def _encode(value: Any) -> bytes:
    """Pickle a value, but store an integer in decimal digits, so that nodes can add to it."""
    if type(value) is int and NUMBER_MIN <= value <= NUMBER_MAX:
        return b"%d" % value
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _decode(stored: bytes) -> Any:
    return pickle.loads(stored) if stored.startswith(pickle.PROTO) else int(stored)
