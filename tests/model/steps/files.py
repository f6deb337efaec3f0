"""Steps that run `kvnode export`, `import`, `load` and `save`."""

from __future__ import annotations

import json
import shutil
import time
from dataclasses import dataclass

from tests.model import values
from tests.model.audit import compare_keyspace
from tests.model.commands import COMMAND_S
from tests.model.export_files import read_export, read_typed_keys
from tests.model.reference.copies import (
    Contents,
    check_contents,
    check_typed_export,
    import_contents,
    import_typed,
)
from tests.model.reference.layout import Claim
from tests.model.reference.listings import Selection, check_rows
from tests.model.reference.model import Attempt, Place
from tests.model.reference.versions import NEVER, Interval, Observation, expiry_at
from tests.model.steps.base import draw_keyspace, scenario, step
from tests.model.steps.jobs import CommandStep, FinishCommand, draw_ending
from tests.model.steps.keys import Get, Sleep, Touch
from tests.model.steps.keyspaces import CreateKeyspace, DropKeyspace

_FILE_PREFIX = "file/"
_YEAR_2100_S = 4_102_444_800
_LOADED_TTL_S = 4
"""Long enough to load a file and touch it. If a busy machine needs longer, the value expires first,
which the model accepts."""
_FILE_SIZES = (0, 100, 200_000, 524_288, 524_289, 700_000, 5_000_000)


@dataclass(frozen=True, kw_only=True)
class ReadingCommand(CommandStep):
    """A command that copies values out of a keyspace."""

    keyspace: str = "default"

    def claim(self, layout):
        return Claim((self.keyspace,))

    def expects(self, world, ended):
        """A key with siblings has no single value to copy."""
        places = world.model.places_of(self.keyspace)
        states = (state for place in places for state in world.model.places[place].values())
        return (
            "concurrent values" in ended.output
            and world.layout.may_keep_siblings(self.keyspace)
            and any(state.rivals or state.pending for state in states)
        )


@dataclass(frozen=True, kw_only=True)
class WritingCommand(CommandStep):
    """A command that copies values into a keyspace. Each write is uncertain until it has ended."""

    keyspace: str = "default"

    def contents(self, world) -> Contents:
        """Return the rows that the command writes."""
        raise NotImplementedError

    def typed_keys(self, world):
        """Return the typed keys that the command writes."""
        return {}

    def claim(self, layout):
        return Claim((self.keyspace,), written=self.keyspace)

    def run(self, world):
        now = time.time()
        running = Attempt(Interval(now, now + COMMAND_S), is_acknowledged=False)
        world.model.begin_bulk_write(self.keyspace)
        import_contents(world.model, self.keyspace, self.contents(world), running)
        import_typed(world.model, self.keyspace, self.typed_keys(world), running)
        super().run(world)

    def check(self, world, attempt):
        world.model.end_bulk_write(self.keyspace)
        if not attempt.is_acknowledged:
            world.model.disturb()
        import_contents(world.model, self.keyspace, self.contents(world), attempt)
        world.check_for_hints()
        import_typed(world.model, self.keyspace, self.typed_keys(world), attempt)
        compare_keyspace(world, self.keyspace)


@step()
class Export(ReadingCommand):
    """Exports a keyspace. The file must be complete or absent, however the command ends."""

    file: str
    prefix: str = ""

    def prepare(self, world):
        (world.files / self.file).unlink(missing_ok=True)
        world.exports.pop(self.file, None)
        world.typed_exports.pop(self.file, None)
        return ["export", self.prefix, "--keyspace", self.keyspace, "--out", self.file]

    def check(self, world, attempt):
        path = world.files / self.file
        has_gaps = not attempt.is_acknowledged and world.layout.may_keep_siblings(self.keyspace)
        if attempt.is_acknowledged or (path.exists() and not has_gaps):
            contents = read_export(path, unstated=NEVER)
            check_contents(world.model, self.keyspace, self.prefix.encode(), contents, attempt)
            world.exports[self.file] = read_export(path, unstated=None)
            world.typed_exports[self.file] = check_typed_export(
                world.model, self.keyspace, self.prefix.encode(), read_typed_keys(path), attempt
            )

    def update_layout(self, layout):
        super().update_layout(layout)
        layout.exports.append(self.file)


@step()
class Import(WritingCommand):
    file: str

    def is_possible(self, layout):
        return self.file in layout.exports and super().is_possible(layout)

    def contents(self, world):
        return world.exports.get(self.file, {})

    def typed_keys(self, world):
        return world.typed_exports.get(self.file, {})

    def prepare(self, world):
        if self.file not in world.exports:  # The export was interrupted.
            (world.files / self.file).write_text("")
        return ["import", self.file, "--keyspace", self.keyspace]


@step()
class ImportTable(WritingCommand):
    """Imports a table in which each key has two rows, with Unix seconds or "never" as expiry."""

    tag: int = 0
    count: int = 20
    is_json: bool = False

    def _records(self):
        expiries = ("never", "", _YEAR_2100_S)
        return [
            {
                "id": number % self.count,
                "text": f"{self.tag}\r\n{number}",
                "expires": expiries[number % 3],
            }
            for number in range(2 * self.count)
        ]

    def contents(self, world):
        expiries = {"never": NEVER, "": None, _YEAR_2100_S: expiry_at(1000 * _YEAR_2100_S)}
        rows = [
            (b"row:%d" % one["id"], Observation.of(one["text"].encode(), expiries[one["expires"]]))
            for one in self._records()
        ]
        return {b"": rows}

    def prepare(self, world):
        records = self._records()
        lines = ['{id};"{text}";{expires}\r\n'.format(**one) for one in records]
        text = json.dumps(records) if self.is_json else "ID;Text;Expires\r\n" + "".join(lines)
        (world.files / "table").write_bytes(text.encode("utf-8-sig"))
        columns = ["--key", "id", "--value", "text", "--prefix", "row:", "--use-expiry"]
        return ["import", "table", *columns, "--last-wins", "--keyspace", self.keyspace]


@step()
class Load(WritingCommand):
    """Loads a folder with one file of each size."""

    tag: int = 0
    sizes: list

    def _files(self):
        named = zip(values.FILES, self.sizes, strict=False)
        return {
            name: values.value_bytes(self.tag + number, size)
            for number, (name, size) in enumerate(named)
        }

    def contents(self, world):
        return {
            b"": [(name.encode(), Observation.of(data)) for name, data in self._files().items()]
        }

    def prepare(self, world):
        folder = world.files / "loaded"
        shutil.rmtree(folder, ignore_errors=True)
        for name, data in self._files().items():
            path = folder / name.removeprefix(_FILE_PREFIX)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        return ["load", folder, "--prefix", _FILE_PREFIX, "--keyspace", self.keyspace]


@step()
class Save(ReadingCommand):
    """Saves the loaded values. Each file must be complete or absent, however the command ends."""

    def prepare(self, world):
        shutil.rmtree(world.files / "saved", ignore_errors=True)
        return ["save", _FILE_PREFIX, "saved", "--keyspace", self.keyspace]

    def check(self, world, attempt):
        folder, place = world.files / "saved", Place(self.keyspace)
        found = {
            f"{_FILE_PREFIX}{path.relative_to(folder)}": Observation.of(path.read_bytes())
            for path in folder.rglob("*")
            if path.is_file()
        }
        if attempt.is_acknowledged:
            rows = [(name.encode(), seen) for name, seen in found.items()]
            check_rows(world.model, place, Selection(_FILE_PREFIX.encode()), rows, attempt)
            return
        for name in found.keys() & set(values.FILES):  # A killed command leaves temporary files.
            world.model.check(place, name.encode(), found[name], attempt)


@scenario()
def export_and_import(rng, layout):
    file = f"export{len(layout.exports)}.{rng.choice(('jsonl', 'csv', 'tsv'))}"
    prefix = rng.choice(("", "", "", "k", "file/"))
    export = Export(keyspace=draw_keyspace(rng, layout), file=file, prefix=prefix)
    if not export.is_possible(layout):
        return None
    load = Import(keyspace=draw_keyspace(rng, layout), file=file)
    return [export, *draw_ending(rng, may_continue=False), load, *draw_ending(rng)]


@scenario()
def import_a_table(rng, layout):
    keyspace, tag = draw_keyspace(rng, layout), values.draw_tag(rng)
    table = ImportTable(keyspace=keyspace, tag=tag, is_json=rng.random() < 0.5)
    return [table, *draw_ending(rng)] if table.is_possible(layout) else None


@scenario()
def export_while_steps_run(rng, layout):
    return Export(keyspace=draw_keyspace(rng, layout), file=f"export{len(layout.exports)}.jsonl")


@scenario()
def load_while_steps_run(rng, layout):
    sizes = rng.sample(_FILE_SIZES, 4)
    return Load(keyspace=draw_keyspace(rng, layout), tag=values.draw_tag(rng), sizes=sizes)


@scenario()
def load_and_save(rng, layout):
    keyspace = draw_keyspace(rng, layout)
    load = Load(keyspace=keyspace, tag=values.draw_tag(rng), sizes=rng.sample(_FILE_SIZES, 4))
    if not load.is_possible(layout):
        return None
    layout.recent_keys += [
        {"client": "a", "keyspace": keyspace, "collection": "", "key": key} for key in values.FILES
    ]
    return [load, *draw_ending(rng, may_continue=False), Save(keyspace=keyspace), *draw_ending(rng)]


@scenario()
def renewed_large_value(rng, layout):
    """A chunked large value outlives its keyspace's default TTL because a touch renews it."""
    if layout.claim or not layout.can_agree:
        return None
    file = {"keyspace": "brief", "key": values.FILES[0]}
    return [
        CreateKeyspace(keyspace="brief", settings={"ttl": _LOADED_TTL_S}),
        Load(keyspace="brief", tag=values.draw_tag(rng), sizes=[700_000]),
        FinishCommand(),
        Touch(**file, ttl=3_600),
        Sleep(seconds=_LOADED_TTL_S),
        Get(**file),
        DropKeyspace(keyspace="brief"),
    ]
