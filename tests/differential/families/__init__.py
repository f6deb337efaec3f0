"""The families of commands. Each module of this package defines one as `FAMILY`."""

from __future__ import annotations

import importlib
import pkgutil

from tests.differential.family import Family

FAMILIES: list[Family] = [
    importlib.import_module(f"{__name__}.{each.name}").FAMILY
    for each in sorted(pkgutil.iter_modules(__path__), key=lambda each: each.name)
]
FAMILY_OF = {name: family for family in FAMILIES for name in family.templates}
"""The family of each command, by its name."""
