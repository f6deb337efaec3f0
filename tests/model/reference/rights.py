"""The rules for rights, from the table in docs/operate/security.md."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def allows(rights: Iterable[Sequence[str]], role: str, keyspace: str, name: str) -> bool:
    """Return whether a user may read or write a key.

    Args:
        rights: each is a role, a keyspace and a prefix. An empty keyspace means all keyspaces.
        role: "read" or "write".
        keyspace: the keyspace of the key.
        name: the key, or the collection's name for an entry of a collection.
    """
    return any(
        granted in (role, "admin") and where in ("", keyspace) and name.startswith(prefix)
        for granted, where, prefix in rights
    )
