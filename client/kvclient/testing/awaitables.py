"""Derives awaitable methods from blocking ones, so that a test's tasks run while the kit waits."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def awaitable(method: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Return a coroutine function that runs `method` in a thread.

    A cancellation takes effect when the method has ended. The thread could otherwise start a node
    or delete data during the next test.
    """

    @functools.wraps(method)
    async def run(*arguments: P.args, **options: P.kwargs) -> T:
        call = functools.partial(method, *arguments, **options)
        result = asyncio.get_running_loop().run_in_executor(None, call)
        try:
            return await asyncio.shield(result)
        finally:
            while not result.done():
                with suppress(asyncio.CancelledError):  # The first cancellation is on its way.
                    await asyncio.wait([result])

    run.__name__ = f"async_{method.__name__}"
    run.__qualname__ = method.__qualname__.removesuffix(method.__name__) + run.__name__
    run.__doc__ = f"The async version of `{method.__name__}`, with the same arguments and errors."
    return run
