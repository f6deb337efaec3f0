"""Reads the arguments of bulk calls. The asyncio client also takes async iterables, such as scans.

Each name has a sync and an async version, as in `kvclient._base.background`.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from typing import Any, TypeAlias, TypeVar

T = TypeVar("T")

Source: TypeAlias = Iterable[T]
AsyncSource: TypeAlias = Iterable[T] | AsyncIterable[T]

_CHUNK_ITEMS = 1_000


def collected(source: Any) -> Any:
    """Return the source as it is."""
    return source


async def async_collected(source: Any) -> Any:
    """Return the items of an async iterable as a list, and any other source as it is."""
    return [each async for each in source] if isinstance(source, AsyncIterable) else source


def listed(rows: Iterable[T]) -> list[T]:
    """Return the rows of a listing."""
    return [*rows]


async def async_listed(rows: AsyncIterable[T]) -> list[T]:
    """Return the rows of a listing."""
    return [each async for each in rows]


def chunks(source: Any) -> Iterator[Any]:
    """Yield the source as it is."""
    yield source


async def async_chunks(source: Any) -> AsyncIterator[Any]:
    """Yield lists of an async iterable's items, or any other source as it is."""
    if not isinstance(source, AsyncIterable):
        yield source
        return
    chunk: list[Any] = []
    async for each in source:
        chunk.append(each)
        if len(chunk) == _CHUNK_ITEMS:
            yield chunk
            chunk = []
    yield chunk


def converted(convert: Callable[[Any], Iterable[T]], source: Any) -> Source[T]:
    """Apply a function that converts an iterable."""
    return convert(source)


def async_converted(convert: Callable[[Any], Iterable[T]], source: Any) -> AsyncSource[T]:
    """Apply a function that converts an iterable, chunk by chunk if the source is async."""
    if not isinstance(source, AsyncIterable):
        return convert(source)
    return (each async for chunk in async_chunks(source) for each in convert(chunk))
