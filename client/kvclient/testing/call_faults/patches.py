"""Replaces a method of a class for a limited time."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch


def replace_method(
    patches: ExitStack, owner: type, name: str, replacement: Callable[..., Any]
) -> Callable[..., Any]:
    """Replace a method until `patches` is closed, and return the original function.

    The replacement may be a bound method. It receives the instance as its first argument.
    """
    original: Callable[..., Any] = getattr(owner, name)

    def method(*arguments: Any, **options: Any) -> Any:
        return replacement(*arguments, **options)

    patches.enter_context(patch.object(owner, name, method))
    return original
