"""Steps of users with limited rights. A sequence that has one runs on a secured cluster."""

from __future__ import annotations

import kvclient
from tests.model import clients, values
from tests.model.reference.failure import Failure
from tests.model.reference.rights import allows
from tests.model.steps.base import KeyStep, Step, draw_key, draw_keyspace, step
from tests.model.steps.keys import Delete, Get, Put
from tests.model.steps.keyspaces import change_topology, wait_until_known


def _draw_right(rng, layout):
    role = rng.choice(("read", "read", "write", "write", "admin"))
    keyspace = draw_keyspace(rng, layout) if rng.random() < 0.8 else ""
    prefix = ""
    if keyspace and role != "admin" and rng.random() < 0.6:
        name = rng.choice([each for each in (*values.KEYS, *values.COLLECTIONS) if each.isascii()])
        prefix = name[: rng.choice((1, 1, 2))]
    return [role, keyspace, prefix]


@step(per_round=10, needs_users=True)
class SetRights(Step):
    """Creates a user, or replaces its rights. The user's client stays connected."""

    user: str
    rights: list

    @classmethod
    def draw(cls, rng, layout):
        rights = [_draw_right(rng, layout) for _ in range(rng.choice((0, 2, 3, 4, 6)))]
        return cls(user=rng.choice(clients.USERS), rights=rights)

    def is_possible(self, layout):
        # A paused node is cut off, and may apply the old rights for a moment when it resumes.
        return layout.can_agree and "paused" not in layout.away.values()

    def run(self, world):
        rights = [kvclient.Right(*right) for right in self.rights]

        def change(db):
            if self.user in world.layout.users:
                db.alter_user(self.user, rights=rights)
            else:
                db.create_user(self.user, password=self.user, rights=rights)

        change_topology(world, "admin", change, kvclient.InvalidRequest)
        wait_until_known(world)

    def update_layout(self, layout):
        layout.users[self.user] = self.rights


@step(per_round=80, needs_users=True)
class AsUser(KeyStep):
    """Gets, puts or deletes a key as a user. Without the right, the call must be denied.

    A denied write leaves the model as it is, so later reads find out if it had an effect.
    """

    action: str = "get"
    tag: int = 0
    size: int = 12

    @classmethod
    def draw(cls, rng, layout):
        if not layout.users:
            return None
        fields = {**draw_key(rng, layout), "client": rng.choice(sorted(layout.users))}
        action = rng.choice(("get", "get", "put", "put", "delete"))
        return cls(**fields, action=action, tag=values.draw_tag(rng), size=values.draw_size(rng))

    def _as_plain_step(self):
        fields = {name: getattr(self, name) for name in ("client", "keyspace", "collection", "key")}
        if self.action == "put":
            return Put(**fields, tag=self.tag, size=self.size)
        return Get(**fields) if self.action == "get" else Delete(**fields)

    def is_possible(self, layout):
        return self.client in layout.users and self._as_plain_step().is_possible(layout)

    def run(self, world):
        role = "read" if self.action == "get" else "write"
        rights = world.layout.users[self.client]
        if allows(rights, role, self.keyspace, self.collection or self.key):
            self._as_plain_step().run(world)
            return
        value = [values.value_bytes(self.tag, self.size)] if self.action == "put" else []

        def call(db, timeout):
            return getattr(db, self.action)(self.key_bytes, *value, timeout=timeout)

        try:
            world.caller.read(self.client, self.place, call)
        except kvclient.PermissionDenied:
            world.notes["denied as expected"] += 1
        else:
            raise Failure("not denied", f"{self.client} has only the rights {rights}")
