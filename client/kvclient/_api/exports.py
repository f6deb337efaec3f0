"""Gives the public classes their public names, such as `kvclient.Client`.

Reprs, tracebacks, help() and pickles use a class's `__module__`. If that named a private module,
moving the class would break stored pickles.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import get_type_hints


def publish(package: str, classes: Sequence[type]) -> None:
    """Make each class report `package` as its module.

    Tools such as pydantic resolve string annotations in the namespace of `__module__`, so the
    annotations are first resolved in the module that defines the class.
    """
    for each in classes:
        if names := getattr(each, "__annotations__", None):
            hints = get_type_hints(each, localns=vars(sys.modules[each.__module__]))
            each.__annotations__ = {name: hints[name] for name in names}
    for each in classes:
        each.__module__ = package
