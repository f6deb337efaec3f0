"""The steps. Importing a module registers its steps and scenarios, so each is listed here."""

from tests.model.steps import (
    backups,
    caches,
    collections,
    conditional,
    counters,
    feeds,
    files,
    jobs,
    keys,
    keyspaces,
    listings,
    nodes,
    redis,
    regions,
    typed,
    users,
)

__all__ = [
    "backups",
    "caches",
    "collections",
    "conditional",
    "counters",
    "feeds",
    "files",
    "jobs",
    "keys",
    "keyspaces",
    "listings",
    "nodes",
    "redis",
    "regions",
    "typed",
    "users",
]
