"""Replaces methods for a limited time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest.mock import patch


def replace_method(
    patches: ExitStack, owner: object, name: str, replacement: Callable[..., Any]
) -> Callable[..., Any]:
    """Replace a method until `patches` is closed, and return the original function.

    The replacement may be a bound method. It receives the instance as its first argument.
    """
    original: Callable[..., Any] = getattr(owner, name)

    def method(*arguments: Any, **options: Any) -> Any:
        return replacement(*arguments, **options)

    patches.enter_context(patch.object(owner, name, method))
    return original


def wrap_method(patches: ExitStack, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Like `replace_method`, but `wrapper` receives the original function before the instance."""
    replace_method(patches, owner, name, partial(wrapper, getattr(owner, name)))


def wrap_loop_methods(patches: ExitStack, **wrappers: Callable[..., Any]) -> None:
    """Wrap methods of every implementation of the event loop, even of one imported later."""

    def wrap(loop_class: type) -> None:
        if asyncio.AbstractEventLoop in loop_class.__bases__:
            for name, wrapper in wrappers.items():
                wrap_method(patches, loop_class, name, wrapper)

    for each in asyncio.AbstractEventLoop.__subclasses__():
        wrap(each)
    patches.enter_context(
        patch.object(asyncio.AbstractEventLoop, "__init_subclass__", classmethod(wrap))
    )
