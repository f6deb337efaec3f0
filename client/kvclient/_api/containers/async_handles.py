"""The methods that return the handles of typed keys.

They are in a class of their own, because the names `set` and `list` hide the built-in types in the
annotations of the class that defines them.
"""

from __future__ import annotations

from typing import Generic, Never

from kvclient._api.async_commands import AsyncCommands
from kvclient._api.containers.async_hashes import AsyncRemoteHash
from kvclient._api.containers.async_lists import AsyncRemoteList
from kvclient._api.containers.async_sets import AsyncRemoteHyperLogLog, AsyncRemoteSet
from kvclient._api.containers.async_sorted_sets import AsyncRemoteSortedSet
from kvclient._base.advice import hide_catch_alls
from kvclient._calls.members import Codec, K, V
from kvclient._calls.validation import Key


class AsyncHandles(Generic[K, V]):
    """The methods of keyspaces and of their typed views that return typed keys."""

    _codec: Codec[K, V]

    @property
    def _commands(self) -> AsyncCommands:
        """The keyspace that runs the commands."""
        raise NotImplementedError

    def hash(self, key: Key) -> AsyncRemoteHash[K, V]:
        """Return a hash, which maps fields to values. It is created by its first write.

        Args:
            key: The key, as str or bytes.

        Returns:
            A handle that shares the connection. Making it sends no request.

        Raises:
            InvalidRequest: The key is empty or too long.
        """
        return AsyncRemoteHash(self._commands, key, self._codec)

    @hide_catch_alls
    def set(self, key: Key, *extra: Never, **unknown: Never) -> AsyncRemoteSet[K]:  # noqa: D417
        """Return a set. It is created by its first write.

        Args:
            key: The key, as str or bytes.

        Returns:
            A handle that shares the connection. Making it sends no request.

        Raises:
            InvalidRequest: The key is empty or too long.
        """
        if extra or unknown:
            raise TypeError(
                "set(key) returns a set of members: to store a value, use put(key, value), "
                "with ttl=seconds if it should expire"
            )
        return AsyncRemoteSet(self._commands, key, self._codec)

    def sorted_set(self, key: Key) -> AsyncRemoteSortedSet[K]:
        """Return a sorted set, which maps members to scores. It is created by its first write.

        Args:
            key: The key, as str or bytes.

        Returns:
            A handle that shares the connection. Making it sends no request.

        Raises:
            InvalidRequest: The key is empty or too long.
        """
        return AsyncRemoteSortedSet(self._commands, key, self._codec)

    def hyperloglog(self, key: Key) -> AsyncRemoteHyperLogLog:
        """Return a HyperLogLog, which counts distinct elements. It is created by its first write.

        Args:
            key: The key, as str or bytes.

        Returns:
            A handle that shares the connection. Making it sends no request.

        Raises:
            InvalidRequest: The key is empty or too long.
        """
        return AsyncRemoteHyperLogLog(self._commands, key, self._codec)

    def list(self, key: Key) -> AsyncRemoteList[V]:
        """Return a list, which also serves as a queue. It is created by its first write.

        Args:
            key: The key, as str or bytes.

        Returns:
            A handle that shares the connection. Making it sends no request.

        Raises:
            InvalidRequest: The key is empty or too long.
        """
        return AsyncRemoteList(self._commands, key, self._codec)
