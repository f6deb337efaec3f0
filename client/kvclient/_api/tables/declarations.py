"""The stored list of a table's indexes, which every writer follows. This module does no I/O.

Invariants:
- An index's id depends on its whole definition, so a changed index is a new one beside the old.
- An index that is dropped and declared again gets another id, so it meets no old entry.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any, NamedTuple

from kvclient._api.tables.definitions import Definition, Field, Step
from kvclient._api.tables.sort_keys import Kind
from kvclient.bounds import TABLE_INDEXES
from kvclient.errors import InvalidRequest

_FORMAT = 1
_OPTIONAL = "needs_model", "build"
"""Clients of 0.9.0 drop these fields when they change the declarations."""


class StoredIndex(NamedTuple):
    """An index that the writers of a table maintain."""

    id: str
    definition: Definition
    is_complete: bool
    """Whether every record has its entries, so that the index can be queried."""
    needs_model: bool = False
    """Whether a model's code can change its fields, so that only that program can complete it."""
    build: str = ""
    """Names the running build. A writer of a record that the index cannot hold removes the name."""

    @property
    def is_companion(self) -> bool:
        """Whether the index only serves the queries of another, so that users do not see it."""
        return not self.definition.name.isidentifier()


@dataclass(frozen=True, slots=True)
class Declarations:
    """All indexes of a table, including those that only other programs use."""

    indexes: tuple[StoredIndex, ...] = ()
    drops: int = 0
    """How often indexes have been dropped."""

    @property
    def ids(self) -> list[str]:
        """The ids of the indexes."""
        return [each.id for each in self.indexes]

    def find(self, definition: Definition) -> StoredIndex | None:
        """Return the index with exactly this definition, if it is declared."""
        return next((each for each in self.indexes if each.definition == definition), None)

    def adding(
        self,
        definitions: Iterable[Definition],
        *,
        is_complete: bool,
        needing_model: Collection[Definition] = (),
    ) -> Declarations:
        """Return the declarations with the indexes that they lack, or raise InvalidRequest."""
        added = [
            StoredIndex(self._id_of(each), each, is_complete, each in needing_model)
            for each in definitions
            if self.find(each) is None
        ]
        if (count := sum(not x.is_companion for x in (*self.indexes, *added))) > TABLE_INDEXES:
            raise InvalidRequest(
                f"a table can have {TABLE_INDEXES} indexes, and this one would have {count}: call "
                "drop_unused_indexes() to remove those of earlier versions of the program"
            )
        return replace(self, indexes=(*self.indexes, *added))

    def marking(self, ids: Collection[str], *, is_complete: bool) -> Declarations:
        """Return the declarations in which these indexes are complete, or are not."""
        return self._changing(ids, is_complete=is_complete, build="")

    def building(self, ids: Collection[str], name: str) -> Declarations:
        """Give the incomplete ones of these indexes a build. A second build joins the first."""
        idle = [x.id for x in self.indexes if x.id in ids and not (x.is_complete or x.build)]
        return self._changing(idle, build=name)

    def completing(self, builds: Mapping[str, str]) -> Declarations:
        """Complete those indexes that still have the build which is given for their id."""
        ids = [x.id for x in self.indexes if x.build and x.build == builds.get(x.id)]
        return self.marking(ids, is_complete=True)

    def stopping_builds(self, ids: Collection[str]) -> Declarations:
        """Return the declarations in which no running build can complete these indexes."""
        return self._changing(ids, build="")

    def _changing(self, ids: Collection[str], **fields: Any) -> Declarations:
        changed = (each._replace(**fields) if each.id in ids else each for each in self.indexes)
        return replace(self, indexes=tuple(changed))

    def dropping(self, ids: Collection[str]) -> Declarations:
        """Return the declarations without these indexes."""
        return Declarations(tuple(x for x in self.indexes if x.id not in ids), self.drops + 1)

    def _id_of(self, definition: Definition) -> str:
        text = json.dumps([_plain_definition(definition), self.drops])
        return f"{definition.name}-{blake2b(text.encode(), digest_size=6).hexdigest()}"

    def encoded(self) -> bytes:
        """Return the declarations as they are stored."""
        indexes = [
            {"id": each.id, "complete": each.is_complete, **_plain_definition(each.definition)}
            | {name: value for name in _OPTIONAL if (value := getattr(each, name))}
            for each in self.indexes
        ]
        return json.dumps({"format": _FORMAT, "drops": self.drops, "indexes": indexes}).encode()

    @classmethod
    def decoded(cls, stored: bytes) -> Declarations:
        """Return stored declarations, or raise ValueError."""
        try:
            plain = json.loads(stored)
            if plain["format"] != _FORMAT:
                raise ValueError("a later kvclient has written them, so upgrade this one")
            indexes = (
                StoredIndex(x["id"], _definition(x), x["complete"])._replace(
                    **{name: x[name] for name in _OPTIONAL if name in x}
                )
                for x in plain["indexes"]
            )
            return cls(tuple(indexes), plain["drops"])
        except (KeyError, TypeError) as error:
            raise ValueError(repr(error)) from error


def _plain_definition(definition: Definition) -> dict[str, Any]:
    name, field, order = definition
    return {"name": name, "field": _plain_field(field), "order": order and _plain_field(order)}


def _plain_field(field: Field) -> dict[str, Any]:
    return {"type": field.kind.name.lower(), "path": [step._asdict() for step in field.steps]}


def _definition(plain: dict[str, Any]) -> Definition:
    order = plain["order"]
    return Definition(plain["name"], _field(plain["field"]), order and _field(order))


def _field(plain: dict[str, Any]) -> Field:
    steps = tuple(Step(tuple(each["names"]), each["default"]) for each in plain["path"])
    return Field(steps, Kind[plain["type"].upper()])
