"""Python's container protocols, which only the blocking handles can have.

As in `kvclient._api.mixins`, each class has a sync and an async version. `in`, `len()` and
assignment cannot be awaited, so the async handles have only the named methods and `async for`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    MutableSet,
    Sequence,
    Set,
    ValuesView,
)
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Generic, Self, overload

from kvclient._base.advice import AsyncHandleAdvice, refusal
from kvclient._calls.async_one_pass import async_one_pass
from kvclient._calls.members import Codec, K, V
from kvclient._calls.one_pass import one_pass
from kvclient._calls.validation import Key, require_several
from kvclient.errors import Uncertain

MISSING: Final = object()
"""Stands for an omitted default."""
_POP_CANDIDATES = 64


class _Sized:
    """Adds `len()`, and a truth value that does not count the members."""

    length: Callable[..., int]
    exists: Callable[..., bool]

    def __len__(self) -> int:
        return self.length()

    def __bool__(self) -> bool:
        return self.exists()


def _converting(operator: Callable[[Any, Any], Any], accepted: Any) -> Any:
    """Return an operator of `Set` that first converts its other operand."""

    def apply(self: _NameSet[Any], other: Any) -> Any:
        if not isinstance(other, accepted):
            return NotImplemented
        return operator(self, self._operand(other))

    return apply


class _NameSet(Set[V]):
    """A set whose operators agree with `in`, which takes a name as str or as bytes."""

    _codec: Codec[Any, Any]

    def _operand(self, other: Iterable[Any]) -> Set[Any]:
        """Return the members of another operand in the form in which this set returns its own."""
        require_several(other, "expected an iterable of members, such as a set or a handle")
        if isinstance(other, _NameSet) and other._codec.name is self._codec.name:  # noqa: SLF001
            return other  # A large key need not be read.
        return self._converted(other)

    def _converted(self, members: Iterable[Any]) -> Set[Any]:
        return set(map(self._codec.as_returned, members))

    if not TYPE_CHECKING:
        __and__ = __rand__ = _converting(Set.__and__, Iterable)
        __or__ = __ror__ = _converting(Set.__or__, Iterable)
        __xor__ = __rxor__ = _converting(Set.__xor__, Iterable)
        __sub__ = _converting(Set.__sub__, Iterable)
        __rsub__ = _converting(Set.__rsub__, Iterable)
        __eq__ = _converting(Set.__eq__, Set)
        __le__ = _converting(Set.__le__, Set)
        __lt__ = _converting(Set.__lt__, Set)
        __ge__ = _converting(Set.__ge__, Set)
        __gt__ = _converting(Set.__gt__, Set)
        __hash__ = None

    def isdisjoint(self, other: Iterable[Any]) -> bool:
        """Do as `set.isdisjoint`, with one read for each member of `other`.

        Args:
            other: An iterable of members.

        Returns:
            Whether the two have no member in common.

        Raises:
            KVError: A read failed.
        """
        return super().isdisjoint(self._operand(other))


class _AsyncHandle(AsyncHandleAdvice):
    """Refuses a comparison of the contents. Like a blocking handle, it is not hashable."""

    def __eq__(self, other: object) -> bool:
        if isinstance(other, list | deque | Set | Mapping):
            raise TypeError("== cannot be awaited: read the members with `async for` first")
        return NotImplemented

    __hash__ = None  # type: ignore[assignment]


class MappingAccess(_Sized, MutableMapping[K, V]):
    """Makes a hash or a sorted set a `MutableMapping`."""

    _codec: Codec[Any, Any]
    put: Callable[..., bool]
    contains: Callable[..., bool]
    _remove: Callable[..., None]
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
        self._remove(name)

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str | bytes) and self.contains(name)

    def __iter__(self) -> Iterator[K]:
        return iter(self._names(None))

    def __eq__(self, other: object) -> bool:
        return self.copy() == self._operand(other) if isinstance(other, Mapping) else NotImplemented

    __hash__ = None  # type: ignore[assignment]

    def _operand(self, other: Mapping[Any, V]) -> dict[Any, V]:
        return {self._codec.as_returned(name): value for name, value in other.items()}

    def __or__(self, other: Mapping[Any, V]) -> dict[Any, V]:
        return self.copy() | self._operand(other)

    def __ror__(self, other: Mapping[Any, V]) -> dict[Any, V]:
        return self._operand(other) | self.copy()

    def __ior__(self, other: Mapping[Any, V]) -> Self:
        self.update(other)
        return self

    def __reversed__(self) -> Iterator[K]:  # type: ignore[override,unused-ignore]
        return reversed(list(iter(self)))

    def copy(self) -> dict[K, V]:
        """Read all pairs.

        Returns:
            A built-in dict.

        Raises:
            KVError: A page could not be read.
        """
        return dict(self._items(None))

    def popitem(self) -> tuple[K, V]:
        """Remove any pair. Concurrent callers get different ones.

        Returns:
            The name and its value or score.

        Raises:
            KeyError: The key is empty.
            KVError: As for `pop`.
        """
        while names := [*islice(self, _POP_CANDIDATES)]:
            for name in names:
                with suppress(KeyError):
                    return self._paired(name, partial(self.pop, name))
        raise KeyError("popitem(): the key is empty")

    def _paired(self, name: K, pop: Callable[[], V]) -> tuple[K, V]:
        """Return a name with the result of its pop, also from `Uncertain.resolve`."""
        try:
            return name, pop()
        except Uncertain as error:
            if (resolve := error.resolver) is not None:
                error.resolver = lambda timeout: self._paired(name, partial(resolve, timeout))
            raise

    def keys(self, *, r: int | None = None) -> KeysView[K]:
        """Return a view of the fields or members, which reads one page of them at a time.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.

        Returns:
            A view that reads the key again whenever it is used.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return _Keys(_Reader(self, r))

    def items(self, *, r: int | None = None) -> ItemsView[K, V]:
        """Return a view of the pairs. `dict(x.items())` needs one request for each page of them.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.

        Returns:
            A view that reads the key again whenever it is used.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return _Items(_Reader(self, r))

    def values(self, *, r: int | None = None) -> ValuesView[V]:
        """Return a view of the values or scores, which reads one page of them at a time.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.

        Returns:
            A view that reads the key again whenever it is used.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return _Values(_Reader(self, r))


class _Reader(Mapping[K, V]):
    """Reads a hash or a sorted set for its views, with one value of r."""

    def __init__(self, handle: Any, r: int | None) -> None:
        self._handle, self._r = handle, r
        self.codec: Codec[Any, Any] = handle._codec  # noqa: SLF001

    def __repr__(self) -> str:
        return repr(self._handle)

    def __getitem__(self, name: K) -> V:
        value: V = self._handle.get(name, MISSING, r=self._r)
        if value is MISSING:
            raise KeyError(name)
        return value

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str | bytes) and self._handle.contains(name, r=self._r)

    def __len__(self) -> int:
        return int(self._handle.length(r=self._r))

    def __iter__(self) -> Iterator[K]:
        return iter(self._handle._names(self._r))  # noqa: SLF001

    def pairs(self) -> Iterator[tuple[K, V]]:
        return iter(self._handle._items(self._r))  # noqa: SLF001


class _Keys(_NameSet[K], KeysView[K]):
    def __init__(self, reader: _Reader[K, Any]) -> None:
        super().__init__(reader)
        self._reader, self._codec = reader, reader.codec

    def __iter__(self) -> Iterator[K]:
        return iter(self._reader)


class _Items(_NameSet[tuple[K, V]], ItemsView[K, V]):
    def __init__(self, reader: _Reader[K, V]) -> None:
        super().__init__(reader)
        self._reader, self._codec = reader, reader.codec

    def _converted(self, members: Iterable[Any]) -> Set[Any]:
        name = self._codec.as_returned
        pairs = ((name(x[0]), *x[1:]) if isinstance(x, tuple) and x else x for x in members)
        # The values of a mapping need not be hashable.
        return dict(pairs).items() if isinstance(members, ItemsView) else set(pairs)

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._reader.pairs()


class _Values(ValuesView[V]):
    _mapping: _Reader[Any, V]

    def __iter__(self) -> Iterator[V]:
        return iter(self._values())

    @one_pass
    def _values(self) -> Iterator[V]:
        return (value for _, value in self._mapping.pairs())

    def __contains__(self, value: object) -> bool:
        return any(each == value for each in self)


class AsyncMappingAccess(_AsyncHandle, Generic[K, V]):
    """Adds iteration to an async hash or sorted set."""

    _names: Callable[..., AsyncIterator[K]]
    _items: Callable[..., AsyncIterator[tuple[K, V]]]

    def __aiter__(self) -> AsyncIterator[K]:
        return aiter(self._names(None))

    def keys(self, *, r: int | None = None) -> AsyncIterator[K]:
        """Iterate over the fields or members, one page at a time.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.

        Returns:
            A one-pass iterator.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return self._names(r)

    def items(self, *, r: int | None = None) -> AsyncIterator[tuple[K, V]]:
        """Iterate over the pairs, one page at a time.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.

        Returns:
            A one-pass iterator.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        return self._items(r)

    @async_one_pass
    async def values(self, *, r: int | None = None) -> AsyncIterator[V]:
        """Iterate over the values or scores, one page at a time.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.

        Returns:
            A one-pass iterator.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        async for _, value in self._items(r):
            yield value


class SetAccess(_Sized, _NameSet[K], MutableSet[K]):
    """Makes a set a `MutableSet`. Operators such as `|` and `&` return a built-in set."""

    contains: Callable[..., bool]
    update: Callable[..., int]
    difference_update: Callable[..., int]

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
        self.intersection_update(members)
        return self

    def __ixor__(self, members: Set[Any]) -> Self:  # type: ignore[misc,override,unused-ignore]
        self.symmetric_difference_update(members)
        return self

    def copy(self) -> set[K]:
        """Read all members.

        Returns:
            A built-in set.

        Raises:
            KVError: A page could not be read.
        """
        return set(iter(self))

    def intersection_update(self, *others: Iterable[Key]) -> None:
        """Remove the members that one of the iterables lacks. This is not atomic.

        Args:
            *others: Iterables of members.

        Raises:
            KVError: A read or a write failed.
        """
        kept = [set(self._operand(each)) for each in others]
        self.difference_update(x for x in self if not all(x in each for each in kept))

    def symmetric_difference_update(self, other: Iterable[Key]) -> None:
        """Remove the given members that the set has, and add the others. This is not atomic.

        Args:
            other: An iterable of members.

        Raises:
            KVError: A read or a write failed.
        """
        given, present = set(self._operand(other)), self.copy()
        self.difference_update(given & present)
        self.update(given - present)

    def union(self, *others: Iterable[Any]) -> set[Any]:
        """Read all members, and do as `set.union`.

        Args:
            *others: Iterables of members.

        Returns:
            A built-in set.

        Raises:
            KVError: A page could not be read.
        """
        return self.copy().union(*map(self._operand, others))

    def intersection(self, *others: Iterable[Any]) -> set[Any]:
        """Read all members, and do as `set.intersection`.

        Args:
            *others: Iterables of members.

        Returns:
            A built-in set.

        Raises:
            KVError: A page could not be read.
        """
        return self.copy().intersection(*map(self._operand, others))

    def difference(self, *others: Iterable[Any]) -> set[Any]:
        """Read all members, and do as `set.difference`.

        Args:
            *others: Iterables of members.

        Returns:
            A built-in set.

        Raises:
            KVError: A page could not be read.
        """
        return self.copy().difference(*map(self._operand, others))

    def symmetric_difference(self, other: Iterable[Any]) -> set[Any]:
        """Read all members, and do as `set.symmetric_difference`.

        Args:
            other: An iterable of members.

        Returns:
            A built-in set.

        Raises:
            KVError: A page could not be read.
        """
        return self.copy().symmetric_difference(self._operand(other))

    def issubset(self, other: Iterable[Any]) -> bool:
        """Read all members, and do as `set.issubset`.

        Args:
            other: An iterable of members.

        Returns:
            The result of the comparison.

        Raises:
            KVError: A page could not be read.
        """
        return self.copy().issubset(self._operand(other))

    def issuperset(self, other: Iterable[Any]) -> bool:
        """Read all members, and do as `set.issuperset`.

        Args:
            other: An iterable of members.

        Returns:
            The result of the comparison.

        Raises:
            KVError: A page could not be read.
        """
        return self.copy().issuperset(self._operand(other))


class AsyncSetAccess(_AsyncHandle, Generic[K]):
    """The async counterpart of `SetAccess`, which only explains the operators."""


class EstimateAccess:
    """Adds `len()` to a HyperLogLog."""

    count: Callable[..., int]

    def __len__(self) -> int:
        return self.count()


class AsyncEstimateAccess:
    """The async counterpart of `EstimateAccess`, which only explains the truth test."""

    if not TYPE_CHECKING:
        __bool__ = refusal("a truth test cannot be awaited: use `await x.count()`")


class SequenceAccess(_Sized, Sequence[V]):
    """Makes a list a `Sequence` whose items can be replaced."""

    get: Callable[..., V]
    put: Callable[..., None]
    range: Callable[..., list[V]]
    extend: Callable[..., int]
    contains: Callable[..., bool]
    _items: Callable[..., Iterator[V]]

    @overload
    def __getitem__(self, index: int) -> V: ...

    @overload
    def __getitem__(self, index: slice) -> list[V]: ...

    def __getitem__(self, index: int | slice) -> V | list[V]:
        if not isinstance(index, slice):
            return self.get(index)
        if index.step not in (None, 1):
            return list(iter(self))[index]
        # After a start, `range` refuses -1 and 0 as ambiguous, which they are not in a slice.
        if index.stop == -1:
            return self.range(index.start)[:-1]
        return self.range(None if index.stop == 0 else index.start, index.stop)

    def __setitem__(self, index: int, item: V) -> None:
        self.put(index, item)

    def __contains__(self, item: object) -> bool:
        return self.contains(item)

    def __reversed__(self) -> Iterator[V]:
        return iter(self._items(reverse=True))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, list | deque | SequenceAccess):
            return NotImplemented
        return self is other or list(iter(self)) == list(iter(other))

    __hash__ = None  # type: ignore[assignment]

    def copy(self) -> deque[V]:
        """Read all items.

        Returns:
            A `collections.deque`.

        Raises:
            KVError: A page could not be read.
        """
        return deque(iter(self))

    def __iadd__(self, items: Iterable[V]) -> Self:
        self.extend(items)
        return self


class AsyncSequenceAccess(_AsyncHandle, Generic[V]):
    """The async counterpart of `SequenceAccess`, which only explains the operators."""
