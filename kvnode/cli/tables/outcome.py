"""Builds the indexes of tables for a command, and collects what it must report about them."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import kvclient
from kvclient._api.tables.async_build import AsyncBuild
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.tools.descriptions import complete_indexes, names_of
from kvclient._api.tables.tools.stored_table import StoredTable
from kvnode.cli import terminal
from kvnode.cli.errors import CommandError
from kvnode.cli.progress import Progress
from kvproto.text.formatting import listed, printable

_BUILDS_AT_ONCE = 4
_SHOWN_MAX = 20


@dataclass(slots=True)
class IndexOutcome:
    """The notes about a command's tables, and the reasons why it must fail."""

    notes: list[str] = field(default_factory=list)
    unfit: dict[bytes, str] = field(default_factory=dict)
    """Why each of these records could not be indexed, by key."""
    failures: list[str] = field(default_factory=list)

    def add_unfit(self, table: StoredTable, errors: Mapping[bytes, kvclient.KVError]) -> None:
        """Record the records of a table that an index cannot hold."""
        self.unfit |= {key: str(error) for key, error in errors.items()}
        failure = (
            f"the indexes of table {table.name!r} lack the records that are listed: correct or "
            f"delete those, and run `kvnode table build {table.name}`"
        )
        if errors and failure not in self.failures:
            self.failures.append(failure)

    def add_refused(self, table: StoredTable, errors: Mapping[bytes, kvclient.KVError]) -> None:
        """Record the records of a backup that were not restored, because they are unfit."""
        self.unfit |= {key: f"{error} (not restored)" for key, error in errors.items()}
        failure = (
            f"table {table.name!r} refuses some records of the backup: to correct them, restore "
            "it into a new keyspace with --into"
        )
        if errors and failure not in self.failures:
            self.failures.append(failure)

    async def build(
        self, table: StoredTable, ids: Collection[str], shown: Progress | None = None
    ) -> kvclient.BuildProgress:
        """Repair a table's indexes, and complete those with these ids."""
        done = 0

        def watch(progress: kvclient.BuildProgress) -> None:
            nonlocal done
            if shown is not None and progress.records > done:
                shown.file_done(progress.records - done)
            done = progress.records

        return await self._run(table, table.new_build(ids, watch))

    async def _run(self, table: StoredTable, build: AsyncBuild) -> kvclient.BuildProgress:
        try:
            return await build.build(None)
        except kvclient.PartialFailure as failure:
            self.add_unfit(table, {table.key_of(x): error for x, error in failure.errors.items()})
            return kvclient.BuildProgress(0, 0, 0, "")

    async def build_all(self, targets: Mapping[StoredTable, Collection[str]]) -> None:
        """Do as `build` for several tables, which wait only once for their writers."""
        builds = {table: table.new_build(ids) for table, ids in targets.items()}
        for table, ids in targets.items():
            if ids:
                await builds[table].announce(ids)
        waiting = iter(builds.items())

        async def work() -> None:
            for table, build in waiting:
                print(f"checking the indexes of table {table.name}", file=sys.stderr, flush=True)
                await self._run(table, build)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(_BUILDS_AT_ONCE):
                    group.create_task(work())
        except ExceptionGroup as several:
            raise several.exceptions[0] from None

    async def note_states(self, table: StoredTable, *, has_new_values: bool) -> None:
        """Note the indexes of a table that need the application's attention."""
        declarations = await table.declarations() or Declarations()
        if names := names_of([each for each in declarations.indexes if not each.is_complete]):
            self.notes.append(
                f"table {table.name!r} cannot be queried by {listed(names)} until the application "
                "has called build_indexes()"
            )
        if paths := [repr(path) for path, is_found in table.has_values.items() if not is_found]:
            self.notes.append(
                f"no new record of table {table.name!r} has a value for {listed(paths, last='or')}"
                ", so an index lacks them all: a field's name must match exactly, and a column "
                "such as a.b is not nested"
            )
        names = names_of([each for each in complete_indexes(declarations) if each.needs_model])
        if names and has_new_values:
            self.notes.append(
                f"the model of table {table.name!r} computes or changes the values of "
                f"{listed(names)}: a query can miss a new record whose values it would change, "
                "until the application has called build_indexes(rewrite=True)"
            )

    def report(self) -> None:
        """Print the notes and the unfit records. Raises: CommandError, if there is a failure."""
        for note in self.notes:
            print(f"note: {note}", file=sys.stderr)
        for key, why in sorted(self.unfit.items())[:_SHOWN_MAX]:
            print(f"not indexed: {printable(key)}: {why}", flush=True)
        if (more := len(self.unfit) - _SHOWN_MAX) > 0:
            print(f"not indexed: … and {terminal.count(more, 'other record')}", flush=True)
        if self.failures:
            raise CommandError("; ".join(self.failures))
