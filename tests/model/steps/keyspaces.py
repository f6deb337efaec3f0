"""Steps that create, alter and drop keyspaces."""

from __future__ import annotations

from dataclasses import asdict, field, replace

import kvclient
from tests.model import clients, values
from tests.model.reference.failure import Failure
from tests.model.reference.layout import Settings
from tests.model.steps.base import Step, draw_keyspace, scenario, step
from tests.model.steps.counters import Increment
from tests.model.steps.keys import Get, Put

NAMES = ("red", "green", "blue")
# Every write reaches at least two nodes, so that wiping one node loses nothing.
_QUORUMS = {(3, 2, 2): 10, (2, 1, 2): 2, (3, 1, 3): 1, (3, 1, 2): 1, (4, 2, 3): 2}
_CHOICES = {
    "sloppy": {True: 1, False: 2},
    "resolve": {"majority": 3, "newest": 1, "siblings": 1},
    "ttl": {None: 6, 3_600: 2, 7_200: 1, values.SHORT_TTL_S: 1},
    "durability": {"fsync": 3, "periodic": 1},
}


def _draw_quorums(rng):
    return dict(zip("nrw", values.weighted(rng, _QUORUMS), strict=True))


def draw_settings(rng):
    """Return the settings of a new keyspace, without those that have their default value."""
    drawn = _draw_quorums(rng) | {name: values.weighted(rng, _CHOICES[name]) for name in _CHOICES}
    return {name: value for name, value in drawn.items() if value != getattr(Settings, name)}


def can_create(layout, settings):
    """Return whether the cluster can create a keyspace now and serve it."""
    return (
        layout.can_agree
        and settings.n <= (3 if layout.is_moving else len(layout.members))
        and len(layout.impaired) <= settings.tolerance
    )


def change_topology(world, client, change, already_done=()):
    """Make a change. After an uncertain attempt, an `already_done` error means that it was made."""
    was_uncertain = False

    def attempt():
        nonlocal was_uncertain
        try:
            change(world.clients.get(client))
        except kvclient.Uncertain:
            was_uncertain = True
            raise
        except already_done:
            if not was_uncertain:
                raise

    world.caller.insist("changing a keyspace", attempt)


def wait_until_known(world):
    """Wait until every running member has the latest topology."""

    def epochs():
        running = set(world.layout.members) - set(world.layout.away) - {world.layout.leaving}
        found = world.admin.status(timeout=0.3 if world.layout.away else 2.0)
        return {node: found[node].epoch if found.get(node) else 0 for node in running}

    latest = 0

    def lagging():
        nonlocal latest
        found = epochs()
        if not latest and all(found.values()):
            latest = max(found.values())
        return [node for node, epoch in found.items() if not latest or epoch < latest]

    world.wait_until("all nodes have the latest topology", lagging)


def drop(world, client, keyspace):
    change_topology(world, client, lambda db: db.drop_keyspace(keyspace), kvclient.UnknownKeyspace)
    world.model.drop(keyspace)
    wait_until_known(world)


@step(per_round=3)
class CreateKeyspace(Step):
    client: str = "a"
    keyspace: str
    settings: dict = field(default_factory=dict)

    @classmethod
    def draw(cls, rng, layout):
        client, name = rng.choice(clients.NAMES), rng.choice(NAMES)
        return cls(client=client, keyspace=name, settings=draw_settings(rng))

    def is_possible(self, layout):
        is_free = self.keyspace not in layout.keyspaces and not layout.is_claimed(self.keyspace)
        return is_free and can_create(layout, Settings(**self.settings))

    def run(self, world):
        settings = asdict(Settings(**self.settings))
        change_topology(
            world,
            self.client,
            lambda db: db.create_keyspace(self.keyspace, **settings),
            kvclient.InvalidRequest,
        )

    def update_layout(self, layout):
        layout.keyspaces[self.keyspace] = Settings(**self.settings)


@step(per_round=3)
class AlterKeyspace(Step):
    """Changes settings. Other quorums take effect in the background, while further steps run."""

    client: str = "a"
    keyspace: str
    settings: dict

    @classmethod
    def draw(cls, rng, layout):
        name = rng.choice(("quorums", "ttl", *_CHOICES))
        changed = _draw_quorums(rng) if name == "quorums" else {name: rng.choice([*_CHOICES[name]])}
        client, keyspace = rng.choice(clients.NAMES), draw_keyspace(rng, layout)
        return cls(client=client, keyspace=keyspace, settings=changed)

    def is_possible(self, layout):
        old = layout.keyspaces.get(self.keyspace)
        if old is None or not layout.can_agree or layout.is_claimed(self.keyspace):
            return False
        new = replace(old, **self.settings)
        if "n" in self.settings:
            return new != old and not (layout.is_moving or layout.claim) and can_create(layout, new)
        return new != old

    def run(self, world):
        settings = {name: 0 if value is None else value for name, value in self.settings.items()}
        change_topology(
            world,
            self.client,
            lambda db: db.alter_keyspace(self.keyspace, **settings),
            kvclient.InvalidRequest,
        )
        if "n" in settings:
            world.model.disturb()
        wait_until_known(world)

    def update_layout(self, layout):
        old = layout.keyspaces[self.keyspace]
        layout.earlier.setdefault(self.keyspace, []).append(old)
        layout.keyspaces[self.keyspace] = replace(old, **self.settings)


@step(per_round=1)
class DropKeyspace(Step):
    """Drops a keyspace. Afterwards another client must be refused when it uses the keyspace."""

    client: str = "a"
    keyspace: str

    @classmethod
    def draw(cls, rng, layout):
        return cls(client=rng.choice(clients.NAMES), keyspace=rng.choice(NAMES))

    def is_possible(self, layout):
        is_in_backup = layout.claim is not None and layout.claim.covers_all
        is_free = is_in_backup or not layout.is_claimed(self.keyspace)
        return self.keyspace in layout.keyspaces and is_free and layout.can_agree

    def run(self, world):
        drop(world, self.client, self.keyspace)

        def read():
            return world.clients.get("b").keyspace(self.keyspace).get("k0")

        try:
            found = world.caller.insist("reading a dropped keyspace", read)
        except kvclient.UnknownKeyspace:
            return
        raise Failure("wrong value", f"a read in dropped {self.keyspace} returned {found!r:.80}")

    def update_layout(self, layout):
        del layout.keyspaces[self.keyspace]
        layout.earlier.pop(self.keyspace, None)
        if layout.claim is not None and layout.claim.covers_all:
            layout.backup.pop(self.keyspace, None)


@scenario()
def recreation(rng, layout):
    """A client that stays connected uses a keyspace before and after it is recreated."""
    keyspace = rng.choice(NAMES)
    if not layout.can_agree or layout.is_claimed(keyspace):
        return None
    user = {"client": rng.choice(clients.NAMES[:-1]), "keyspace": keyspace}
    return [
        CreateKeyspace(keyspace=keyspace),
        Put(**user, key="k0", tag=values.draw_tag(rng)),
        Increment(**user, key="count:0", by=50),
        DropKeyspace(client=clients.NEW, keyspace=keyspace),
        CreateKeyspace(client=clients.NEW, keyspace=keyspace, settings={"sloppy": False}),
        Get(**user, key="k0"),
        Increment(**user, key="count:0"),
    ]
