"""Steps that run `kvnode backup` and `restore`."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from dataclasses import asdict

import kvclient
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace, Snapshot
from tests.model import clients, values
from tests.model.audit import compare_keyspace
from tests.model.reference import copies
from tests.model.reference.failure import Failure
from tests.model.reference.layout import Claim
from tests.model.reference.model import Attempt
from tests.model.reference.versions import Interval
from tests.model.steps.base import Step, draw_keyspace, scenario, step
from tests.model.steps.counters import Increment
from tests.model.steps.jobs import CommandStep, FinishCommand, draw_ending
from tests.model.steps.keys import DeleteMany, Put, PutMany
from tests.model.steps.keyspaces import (
    NAMES,
    AlterKeyspace,
    CreateKeyspace,
    DropKeyspace,
    can_create,
    change_topology,
    wait_until_known,
)

_ATTEMPTS = 3
_FOLDER = "backups"
_FOREIGN = "9999-01-01T00-00-00Z"


def _add_foreign_backup(world):
    """Add a later, empty backup of another cluster. It must be neither restored nor removed."""
    spaces = tuple(
        SavedKeyspace(
            name=name, n=1, r=1, w=1, sloppy=True, resolve="newest", ttl_ms=0, durability="fsync"
        )
        for name in ("default", *NAMES)
    )
    folder = BackupFolder(world.files / _FOLDER)
    with folder.written():
        folder.save(Snapshot(name=_FOREIGN, cluster="", cluster_id="", ended="", keyspaces=spaces))


def _remove_earlier_backups(world):
    folder = BackupFolder(world.files / _FOLDER)
    *earlier, _ = sorted(set(folder.names()) - {_FOREIGN})
    for name in earlier:
        (folder.path / "snapshots" / f"{name}.json").unlink()


@step()
class Backup(CommandStep):
    """Backs up one keyspace, or all. Every backup goes into the same folder.

    With `over_damage`, all data files of the earlier backups are emptied first. The new backup must
    not rely on them.
    """

    must_complete = True
    keyspace: str | None = None
    keep: int | None = None
    over_damage: bool = False

    def claim(self, layout):
        if self.keyspace:
            return Claim((self.keyspace,))
        return Claim(tuple(layout.keyspaces), covers_all=True)

    def is_possible(self, layout):
        # While quorums change, a backup may record either the old or the new ones.
        return super().is_possible(layout) and not layout.is_changing_quorums

    def prepare(self, world):
        (world.files / _FOLDER / "lost+found").mkdir(parents=True, exist_ok=True)
        _add_foreign_backup(world)
        if self.over_damage:
            world.backup = {}
            for segment in (world.files / _FOLDER / "data").glob("*/*"):
                segment.write_bytes(b"")
        only = ["--keyspace", self.keyspace] if self.keyspace else []
        return ["backup", _FOLDER, *only, *(["--keep", self.keep] if self.keep else [])]

    def check(self, world, attempt):
        if attempt.is_acknowledged:
            saved = world.layout.backup
            world.backup = {name: copies.snapshot(world.model, name, attempt) for name in saved}
            world.typed_backup = {
                name: copies.typed_snapshot(world.model, name, attempt) for name in saved
            }
            if self.over_damage:
                _remove_earlier_backups(world)
        if world.backup:
            ended = world.start_command(["backup", _FOLDER, "--verify"]).wait(world.health.check)
            if ended.status:
                raise Failure("damaged backup", ended.output)
        if attempt.is_acknowledged:
            self._check_listing(world)

    def _check_listing(self, world):
        ended = world.start_command(["backup", _FOLDER, "--list", "--json"]).wait(
            world.health.check
        )
        listed = [] if ended.status else json.loads(ended.output)
        if len(listed) < 2 or listed[-1]["snapshot"] != _FOREIGN:
            raise Failure("damaged backup", f"a backup is not listed:\n{ended.output}")
        # A restore cannot know which cluster is meant if neither has any data.
        own = listed[-2]
        if not all(own["keyspaces"].get(name) for name in world.backup):
            (world.files / _FOLDER / "snapshots" / f"{_FOREIGN}.json").unlink()

    def update_layout(self, layout):
        super().update_layout(layout)
        layout.backup = {name: layout.keyspaces[name] for name in layout.claim.keyspaces}


@step()
class Restore(CommandStep):
    """Restores a keyspace of the latest backup into a new or empty one; resumes if interrupted."""

    must_complete = True
    keyspace: str
    into: str

    def claim(self, layout):
        return Claim((), written=self.into, created=layout.backup[self.keyspace])

    def is_possible(self, layout):
        saved = layout.backup.get(self.keyspace)
        if saved is None:
            return False
        is_free = layout.claim is None and self.into not in layout.keyspaces
        return is_free and can_create(layout, saved)

    def prepare(self, world):
        chosen = []
        if self.into != self.keyspace:
            chosen = ["--snapshot", "latest"]
            self._create_with_another_ttl(world)
        return ["restore", _FOLDER, "--keyspace", self.keyspace, "--into", self.into, *chosen]

    def check(self, world, attempt):
        if attempt.is_acknowledged:
            world.layout.keyspaces[self.into] = world.layout.backup[self.keyspace]
            copies.restore(world.model, self.into, world.backup[self.keyspace], attempt)
            copies.restore_typed(world.model, self.into, world.typed_backup[self.keyspace], attempt)
            world.check_for_hints()
            self._check_settings(world)
            compare_keyspace(world, self.into)

    def _create_with_another_ttl(self, world):
        """Create the target with a TTL that the restore must replace. It may exist already."""
        settings = asdict(world.layout.backup[self.keyspace]) | {"ttl": 86_400}

        def create(db):
            with suppress(kvclient.InvalidRequest):
                db.create_keyspace(self.into, **settings)

        change_topology(world, clients.NEW, create)
        wait_until_known(world)

    def _check_settings(self, world):
        wait_until_known(world)
        saved = world.layout.backup[self.keyspace]

        def read():  # An idle client can have an outdated topology, so this one is new.
            with kvclient.Client(world.seeds(), timeout=clients.TIMEOUT_S) as db:
                return db.topology.keyspaces[self.into]

        found = world.caller.insist("reading a keyspace's settings", read)
        if (found.resolve, found.ttl_ms) != (saved.resolve, 1_000 * (saved.ttl or 0)):
            raise Failure("wrong value", f"{self.into} was restored as {found}, not {saved}")


@step()
class RestoreMissing(Step):
    """Restores the absent keys of a keyspace from the latest backup, and waits for the command."""

    keyspace: str
    prefix: str = ""
    dry_run: bool = False

    def is_possible(self, layout):
        is_saved = self.keyspace in layout.backup and self.keyspace in layout.keyspaces
        # With more faults, the command may refuse to run because replicas cannot catch up.
        may_miss = layout.impaired - set(layout.away) or (
            is_saved and layout.impaired and layout.may_use_fallbacks(self.keyspace)
        )
        return is_saved and not (layout.claim or may_miss) and layout.is_available(self.keyspace)

    def run(self, world):
        name, prefix, began = self.keyspace, self.prefix.encode(), time.time()
        words = ["restore", _FOLDER, "--missing", "--keyspace", name, "--prefix", self.prefix]
        words += ["--dry-run"] * self.dry_run
        for _ in range(_ATTEMPTS):
            if not (ended := world.start_command(words).wait(world.health.check)).status:
                break
        else:
            raise Failure("command fails", ended.output)
        if not self.dry_run:
            attempt = Attempt(Interval(began, time.time()))
            copies.restore_missing(world.model, name, prefix, world.backup[name], attempt)
            copies.restore_missing_typed(
                world.model, name, prefix, world.typed_backup[name], attempt
            )
            world.check_for_hints()
        compare_keyspace(world, name)


def _draw_backup(rng, layout):
    keyspace = rng.choice((None, draw_keyspace(rng, layout)))
    return Backup(keyspace=keyspace, keep=rng.choice((None, 1, 2)))


@scenario()
def backup_while_steps_run(rng, layout):
    return _draw_backup(rng, layout)


@scenario(per_round=2)
def restore(rng, layout):
    """Restores the latest backup, or a new one, into a keyspace that is dropped first."""
    if layout.claim or not layout.can_agree:
        return None
    steps, saved = [], sorted(layout.backup)
    if not saved or rng.random() < 0.3:
        backup = _draw_backup(rng, layout)
        if not backup.is_possible(layout):
            return None
        steps, saved = (
            [backup, *draw_ending(rng, may_continue=False)],
            backup.claim(layout).keyspaces,
        )
    keyspace = rng.choice(saved)
    into = keyspace if keyspace in NAMES and rng.random() < 0.5 else rng.choice(NAMES)
    drop = DropKeyspace(keyspace=into)
    return [*steps, drop, Restore(keyspace=keyspace, into=into), *draw_ending(rng)]


@scenario()
def restore_of_a_dropped_keyspace(rng, layout):
    """A keyspace comes back unchanged, despite damaged earlier backups and an interrupt.

    Values that are older than the keyspace's TTL keep no expiry, and a client that stays connected
    does not add its earlier total to a counter again. Keys that are deleted then return too.
    """
    if layout.claim or not layout.can_agree:
        return None
    keyspace = rng.choice(NAMES)
    counter = {"client": rng.choice(clients.NAMES[:-1]), "keyspace": keyspace, "key": "count:1"}
    return [
        CreateKeyspace(keyspace=keyspace),
        Put(keyspace=keyspace, key="k0", tag=values.draw_tag(rng)),
        PutMany(keyspace=keyspace, count=1_000, tag=values.draw_tag(rng)),
        Increment(**counter, by=50),
        AlterKeyspace(keyspace=keyspace, settings={"ttl": 3_600}),
        Backup(keyspace=keyspace),
        FinishCommand(),
        Backup(keyspace=keyspace, over_damage=True),
        FinishCommand(),
        DropKeyspace(client=clients.NEW, keyspace=keyspace),
        Restore(keyspace=keyspace, into=keyspace),
        FinishCommand(interrupt="SIGINT", once_written=True),
        Increment(**counter),
        DeleteMany(keyspace=keyspace, count=60),
        RestoreMissing(keyspace=keyspace),
    ]


@scenario(per_round=2, is_interleaved=True)
def restore_of_missing_keys(rng, layout):
    """Deletes some keys, and brings back all that have gone since the latest backup."""
    if not (saved := sorted(layout.backup.keys() & layout.keyspaces.keys())):
        return None
    keyspace, prefix = rng.choice(saved), rng.choice(("", "", "k", "typed:"))
    return [
        DeleteMany(keyspace=keyspace, count=60),
        RestoreMissing(keyspace=keyspace, prefix=prefix, dry_run=rng.random() < 0.2),
    ]
