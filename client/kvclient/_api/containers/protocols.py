"""Python's container protocols, which only the blocking handles can have.

As in `kvclient._api.mixins`, each class has a sync and an async version. `in`, `len()` and
assignment cannot be awaited, so the async handles have only the named methods and `async for`.
"""

from __future__ import annotations

from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    MutableMapping,
    MutableSet,
    Sequence,
    Set,
    ValuesView,
)
from typing import Any, Final, Generic, Self, overload

from kvclient._calls.members import K, V
from kvclient._calls.validation import Key

MISSING: Final = object()
"""Stands for an omitted default."""


class _Sized:
    """Adds `len()`, `clear()`, and a truth value that does not count the members."""

    length: Callable[..., int]
    exists: Callable[..., bool]
    delete: Callable[..., None]

    def __len__(self) -> int:
        return self.length()

    def __bool__(self) -> bool:
        return self.exists()

    def clear(self) -> None:
        """Delete the key, as `delete` does. Its TTL ends with it.

        Raises:
            KVError: The write failed.
        """
        self.delete()


class MappingAccess(_Sized, MutableMapping[K, V]):
    """Makes a hash or a sorted set a `MutableMapping`."""

    put: Callable[..., None]
    contains: Callable[..., bool]
    _remove: Callable[..., bool]
    _names: Callable[..., Iterator[K]]
    _items: Callable[..., Iterator[tuple[K, V]]]

    def __getitem__(self, name: K | Key) -> V:
        value: Any = self.get(name, MISSING)  # type: ignore[arg-type,unused-ignore]
        if value is MISSING:
            raise KeyError(name)
        return value  # type: ignore[no-any-return]

    def __setitem__(self, name: K | Key, value: V) -> None:
        self.put(name, value)

    def __delitem__(self, name: K | Key) -> None:
        if not self._remove(name):
            raise KeyError(name)

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str | bytes) and self.contains(name)

    def __iter__(self) -> Iterator[K]:
        return self._names(None)

    def items(self) -> ItemsView[K, V]:
        """Return a view of the pairs. `dict(x.items())` needs one request for each page of them.

        Returns:
            A view that reads the key again whenever it is used.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return _Items(self)

    def values(self) -> ValuesView[V]:
        """Return a view of the values or scores, which reads one page of them at a time.

        Returns:
            A view that reads the key again whenever it is used.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return _Values(self)


class _Items(ItemsView[K, V]):
    _mapping: MappingAccess[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._mapping._items(None)  # noqa: SLF001


class _Values(ValuesView[V]):
    _mapping: MappingAccess[Any, V]

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._mapping.items())

    def __contains__(self, value: object) -> bool:
        return any(each == value for each in self)


class AsyncMappingAccess(Generic[K, V]):
    """Adds iteration to an async hash or sorted set."""

    _names: Callable[..., AsyncIterator[K]]
    _items: Callable[..., AsyncIterator[tuple[K, V]]]

    def __aiter__(self) -> AsyncIterator[K]:
        return self._names(None)

    def keys(self) -> AsyncIterator[K]:
        """Iterate over the fields or members, one page at a time.

        Returns:
            A one-pass iterator.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return self._names(None)

    def items(self) -> AsyncIterator[tuple[K, V]]:
        """Iterate over the pairs, one page at a time.

        Returns:
            A one-pass iterator.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return self._items(None)

    async def values(self) -> AsyncIterator[V]:
        """Iterate over the values or scores, one page at a time.

        Returns:
            A one-pass iterator.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        async for _, value in self._items(None):
            yield value


class SetAccess(_Sized, MutableSet[K]):
    """Makes a set a `MutableSet`. Operators such as `|` and `&` return a built-in set."""

    contains: Callable[..., bool]
    update: Callable[..., None]
    difference_update: Callable[..., None]

    @classmethod
    def _from_iterable(cls, members: Iterable[Any]) -> set[Any]:
        return set(members)

    def __contains__(self, member: object) -> bool:
        return isinstance(member, str | bytes) and self.contains(member)

    def __ior__(self, members: Set[Any]) -> Self:  # type: ignore[misc,override,unused-ignore]
        self.update(members)
        return self

    def __isub__(self, members: Set[Any]) -> Self:
        self.difference_update(members)
        return self

    def __iand__(self, members: Set[Any]) -> Self:
        # "a" and b"a" are the same member, so comparing them as objects would remove too much.
        kept = set(map(_as_bytes, members))
        self.difference_update(each for each in self if _as_bytes(each) not in kept)
        return self


def _as_bytes(member: object) -> object:
    return member.encode(errors="surrogatepass") if isinstance(member, str) else member


class AsyncSetAccess(Generic[K]):
    """Empty async counterpart of `SetAccess`."""


class EstimateAccess:
    """Adds `len()` to a HyperLogLog."""

    count: Callable[..., int]

    def __len__(self) -> int:
        return self.count()


class AsyncEstimateAccess:
    """Empty async counterpart of `EstimateAccess`."""


class SequenceAccess(_Sized, Sequence[V]):
    """Makes a list a `Sequence` whose items can be replaced."""

    get: Callable[..., V]
    put: Callable[..., None]
    range: Callable[..., list[V]]
    extend: Callable[..., None]
    contains: Callable[..., bool]
    _items: Callable[..., Iterator[V]]

    @overload
    def __getitem__(self, index: int) -> V: ...

    @overload
    def __getitem__(self, index: slice) -> list[V]: ...

    def __getitem__(self, index: int | slice) -> V | list[V]:
        if not isinstance(index, slice):
            return self.get(index)
        if index.step in (None, 1):
            return self.range(index.start, index.stop)
        return list(iter(self))[index]

    def __setitem__(self, index: int, item: V) -> None:
        self.put(index, item)

    def __contains__(self, item: object) -> bool:
        return self.contains(item)

    def __reversed__(self) -> Iterator[V]:
        return self._items(reverse=True)

    def __iadd__(self, items: Iterable[V]) -> Self:
        self.extend(items)
        return self


class AsyncSequenceAccess(Generic[V]):
    """Empty async counterpart of `SequenceAccess`."""
