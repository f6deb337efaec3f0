"""Steps that make conditional calls: compare-and-set, sequences, locks and queues.

They use keys of their own, which get plain writes only from imports, restores, range deletes and
the scenario `plain_value_is_replaced`. A step does nothing where the guarantees promise nothing.
"""

from __future__ import annotations

from contextlib import suppress

import kvclient
from tests.model import clients, values
from tests.model.calls import is_transient
from tests.model.reference import conditional
from tests.model.reference.conditional import Condition, Refusal
from tests.model.reference.failure import Failure
from tests.model.reference.listings import Selection, check_rows
from tests.model.reference.rights import allows
from tests.model.reference.versions import ABSENT, MISSING, PRESENT, Observation, expiry_at
from tests.model.steps.base import DataStep, KeyStep, draw_keyspace, scenario, step
from tests.model.steps.keys import Get, Put, require_quorum

_LOCK_TTL_S = 3_600


def _draw_key(rng, layout, keys):
    """Return the fields of a KeyStep. There are few choices, so that steps meet on a key."""
    return {
        "client": rng.choice(clients.NAMES),
        "keyspace": draw_keyspace(rng, layout),
        "collection": rng.choice(("", "", values.COLLECTIONS[0])),
        "key": rng.choice(keys),
    }


def begin_conditional(world, place, keys, *, is_exclusive=False):
    """Return whether the model can predict conditional calls on these keys now."""
    layout, model = world.layout, world.model
    if not world.has_conditional_writes:
        # The cluster's first conditional call needs every member, and changes the topology.
        if layout.impaired or layout.is_moving or layout.claim:
            return False
        world.caller.insist("the first conditional call", lambda: world.admin.get_latest("first"))
        world.has_conditional_writes = True
    if not all(conditional.is_guaranteed(model, place, k, is_exclusive=is_exclusive) for k in keys):
        world.notes["conditional steps skipped after a plain write"] += 1
        return False
    for key in keys:
        conditional.begin(model, place, key)
    return True


def may_lack_majority(world):
    """Return whether a call may lack its majority although plain calls have their quorums.

    A replica that receives a partition takes part only after exchanges with the other replicas.
    """
    return bool(world.layout.impaired) and world.layout.is_moving


def _write(world, step, call, rule, client=None):
    def checked(result, attempt):
        rule(result if attempt.is_acknowledged else None, attempt)

    result = world.caller.write(
        client or step.client, step.place, call, checked, may_fail=may_lack_majority(world)
    )
    require_quorum(world, step.keyspace)
    return result


def _get_latest(world, step):
    latest, attempt = world.caller.read(
        step.client,
        step.place,
        lambda db, timeout: db.get_latest(step.key_bytes, timeout=timeout),
        may_fail=may_lack_majority(world),
    )
    seen = Observation.of(latest.value, expiry_at(latest.expires_ms)) if latest else MISSING
    conditional.check_latest(world.model, step.place, step.key_bytes, seen, attempt)
    return latest


def _write_if(world, step, value, ttl):
    """Make the conditional put of a step, or its delete if the value is None."""
    model, place, key, kind = world.model, step.place, step.key_bytes, step.condition
    if not begin_conditional(world, place, [key], is_exclusive=step.exclusive):
        return
    latest = None if kind in ("absent", "present") else _get_latest(world, step)
    old, version = (latest.value, latest.version) if latest else (b"never written", 2)
    if kind == "equals" and len(old) + len(value or b"") > values.VALUE_BYTES_MAX - 1_000:
        kind = "version"
    options = {
        "absent": {"absent": True},
        "present": {"present": True},
        "equals": {"equals": old},
        "other value": {"equals": b"never written"},
        "version": {"version": version},
        "old version": {"version": version - 1},
    }[kind] | {"exclusive": step.exclusive}
    condition = Condition("equals", b"never written") if kind == "other value" else None

    def call(db, timeout):
        try:
            if value is None:
                return db.delete_if(key, timeout=timeout, **options)
            return db.put_if(key, value, ttl=ttl, timeout=timeout, **options)
        except kvclient.ConditionFailed as failure:
            return Refusal(Observation(bool(failure.version), failure.value))

    def rule(result, attempt):
        written = model.versions_of(place.keyspace, value, ttl, attempt._replace(session=None))
        checked = condition or Condition(kind, old)
        conditional.write_if(model, place, key, checked, written, result, attempt)

    is_refused = isinstance(_write(world, step, call, rule), Refusal)
    world.notes["conditions failed" if is_refused else "conditions held"] += 1


_ON_A_VALUE = {"present": 2, "equals": 2, "version": 3, "other value": 1, "old version": 1}


@step(per_round=16, is_interleaved=True)
class PutIf(KeyStep):
    """Calls `put_if`. For a condition on the value or the version, it reads the key first."""

    condition: str = "absent"
    tag: int = 0
    size: int = 12
    ttl: float | None = None
    exclusive: bool = False

    @classmethod
    def draw(cls, rng, layout):
        """Return two puts, the second of which usually finds the key present."""
        fields = _draw_key(rng, layout, values.CONDITIONAL_KEYS)
        return [
            cls(
                **fields | {"client": rng.choice(clients.NAMES)},
                condition=condition,
                tag=values.draw_tag(rng),
                size=values.draw_size(rng),
                ttl=values.draw_ttl(rng),
                exclusive=rng.random() < 0.3,
            )
            for condition in ("absent", values.weighted(rng, _ON_A_VALUE))
        ]

    def run(self, world):
        _write_if(world, self, values.value_bytes(self.tag, self.size), self.ttl)


@step(per_round=6, is_interleaved=True)
class DeleteIf(KeyStep):
    condition: str = "present"
    exclusive: bool = False

    @classmethod
    def draw(cls, rng, layout):
        fields = _draw_key(rng, layout, values.CONDITIONAL_KEYS)
        return cls(
            **fields, condition=values.weighted(rng, _ON_A_VALUE), exclusive=rng.random() < 0.3
        )

    def run(self, world):
        _write_if(world, self, None, None)


@step(per_round=8, is_interleaved=True)
class Modify(KeyStep):
    """Calls `modify`, whose function records the value that it receives."""

    tag: int = 0
    ttl: float = 3_600
    deletes: bool = False

    @classmethod
    def draw(cls, rng, layout):
        fields = _draw_key(rng, layout, values.CONDITIONAL_KEYS)
        ttl = values.draw_ttl(rng) or cls.ttl
        return cls(**fields, tag=values.draw_tag(rng), ttl=ttl, deletes=rng.random() < 0.2)

    def run(self, world):
        model, place, key, given = world.model, self.place, self.key_bytes, []
        if not begin_conditional(world, place, [key]):
            return
        value = None if self.deletes else values.value_bytes(self.tag, 12)

        def change(old):
            given.append(old)
            return kvclient.DELETE if value is None else value

        def call(db, timeout):
            if db.modify(key, change, ttl=self.ttl, timeout=timeout) != value:
                raise Failure("wrong result", f"modify of {place.name_of(key)}")

        def rule(_, attempt):
            if given[-1] == value:  # Nothing was written.
                seen = Observation(value is not None, value)
                return conditional.check_latest(model, place, key, seen, attempt)
            found = Condition("absent" if given[-1] is None else "version", given[-1])
            written = model.versions_of(
                self.keyspace, value, self.ttl, attempt._replace(session=None)
            )
            return conditional.write_if(model, place, key, found, written, None, attempt)

        _write(world, self, call, rule)


@step(per_round=6, is_interleaved=True)
class GetLatest(KeyStep):
    """Calls `get_latest`. It is not marked as a read, because it may store the key again."""

    @classmethod
    def draw(cls, rng, layout):
        fields = _draw_key(rng, layout, (*values.CONDITIONAL_KEYS, values.SEQUENCE))
        return [Get(**fields), cls(**fields)]

    def run(self, world):
        if begin_conditional(world, self.place, [self.key_bytes]):
            _get_latest(world, self)


@step(per_round=8, is_interleaved=True)
class NextNumber(KeyStep):
    key: str = values.SEQUENCE

    @classmethod
    def draw(cls, rng, layout):
        return cls(**_draw_key(rng, layout, [values.SEQUENCE]))

    def run(self, world):
        place, key = self.place, self.key_bytes
        if begin_conditional(world, place, [key], is_exclusive=True):
            _write(
                world,
                self,
                lambda db, timeout: db.next_number(key, timeout=timeout),
                lambda number, attempt: conditional.next_number(
                    world.model, place, key, number, attempt
                ),
            )


@step(per_round=4, is_interleaved=True)
class Lock(KeyStep):
    """Takes a lock, lets another client try it too, and releases it unless `keeps` is set."""

    key: str = values.LOCK
    keeps: bool = False

    @classmethod
    def draw(cls, rng, layout):
        return cls(**_draw_key(rng, layout, [values.LOCK]), keeps=rng.random() < 0.2)

    def run(self, world):
        if not begin_conditional(world, self.place, [self.key_bytes], is_exclusive=True):
            return
        if (lease := self._acquire(world, self.client)) is not None:
            # The rule alone would allow this while an earlier release is uncertain.
            if self._acquire(world, "b") is not None:
                raise Failure("not linearizable", f"two clients hold {self}")
            if not self.keeps:
                self._release(world, lease)

    def _acquire(self, world, client):
        model, place, key = world.model, self.place, self.key_bytes

        def call(db, timeout):
            lease = db.lock(key, ttl=_LOCK_TTL_S, wait=0, renew=False, timeout=timeout)
            with suppress(kvclient.LockTimeout):
                lease.acquire()
                return lease
            return Refusal(PRESENT)

        def rule(result, attempt):
            held = model.versions_of(self.keyspace, b"", _LOCK_TTL_S, attempt)
            written = tuple(each._replace(is_any_value=True, session=None) for each in held)
            token = getattr(result, "token", result)
            conditional.write_if(model, place, key, Condition("absent"), written, token, attempt)

        result = _write(world, self, call, rule, client)
        return None if isinstance(result, Refusal) else result

    def _release(self, world, lease):
        is_tried = False

        def call(_db, _timeout):
            nonlocal is_tried
            if is_tried:  # A lease is released only once. If that fails, the lock stays taken.
                return Refusal(PRESENT)
            is_tried = True
            try:
                return lease.release()
            except kvclient.KVError as error:
                if not is_transient(error):
                    raise
                # The error may be that of a read which followed an uncertain delete.
                raise kvclient.Uncertain(str(error)) from error

        def rule(result, attempt):
            if result is None:
                held = Condition("present")
                conditional.write_if(
                    world.model, self.place, self.key_bytes, held, (ABSENT,), None, attempt
                )

        _write(world, self, call, rule)


@step(per_round=4, is_interleaved=True)
class ClaimEntry(DataStep):
    collection: str = values.QUEUE

    @classmethod
    def draw(cls, rng, layout):
        """Return steps that add up to two entries to a queue, and then claim one."""
        queue = {"keyspace": draw_keyspace(rng, layout), "collection": values.QUEUE}
        added = [
            PutIf(
                **queue,
                key=values.entry_name(rng.randrange(100)),
                tag=values.draw_tag(rng),
                size=values.draw_size(rng),
                ttl=values.draw_ttl(rng),
            )
            for _ in range(rng.randrange(3))
        ]
        return [*added, cls(**queue, client=rng.choice(clients.NAMES))]

    def run(self, world):
        model, place = world.model, self.place
        if not begin_conditional(world, place, list(model.places[place])):
            return

        def rule(result, attempt):
            entry = result if attempt.is_acknowledged else result.entry
            if entry is None:
                check_rows(model, place, Selection(), (), attempt)
            else:
                same = Condition("equals", entry.value)
                conditional.write_if(model, place, entry.key, same, (ABSENT,), None, attempt)

        world.caller.write(
            self.client,
            place,
            lambda db, timeout: db.claim(timeout=timeout),
            rule,
            may_fail=may_lack_majority(world),
        )


@scenario(per_round=2, is_interleaved=True)
def plain_value_is_replaced(rng, layout):
    """A conditional call finds the value and the version of a plain put."""
    fields = _draw_key(rng, layout, [f"once plain:{values.draw_tag(rng)}"])
    return [
        Put(**fields, tag=values.draw_tag(rng), size=values.draw_size(rng)),
        PutIf(**fields, condition=rng.choice(("equals", "version")), tag=values.draw_tag(rng)),
        Get(**fields),
    ]


@step(per_round=20, needs_users=True)
class ConditionalAsUser(KeyStep):
    """Makes a conditional call as a user. A write needs both rights, to read and to write."""

    action: str = "get_latest"
    tag: int = 0

    @classmethod
    def draw(cls, rng, layout):
        if not layout.users:
            return None
        action = rng.choice(("get_latest", "put_if", "delete_if", "next_number", "lock", "claim"))
        keys = {"next_number": [values.SEQUENCE], "lock": [values.LOCK]}
        fields = _draw_key(rng, layout, keys.get(action, values.CONDITIONAL_KEYS))
        fields["client"] = rng.choice(sorted(layout.users))
        if action == "claim":
            fields["collection"] = values.QUEUE
        return cls(**fields, action=action, tag=values.draw_tag(rng))

    def _as_step(self):
        fields = {name: getattr(self, name) for name in ("client", "keyspace", "collection")}
        if self.action == "claim":
            return ClaimEntry(**fields)
        if self.action == "put_if":
            return PutIf(**fields, key=self.key, tag=self.tag)
        kinds = {"get_latest": GetLatest, "delete_if": DeleteIf, "next_number": NextNumber}
        return kinds.get(self.action, Lock)(**fields, key=self.key)

    def is_possible(self, layout):
        return self.client in layout.users and super().is_possible(layout)

    def run(self, world):
        rights, name = world.layout.users[self.client], self.collection or self.key
        roles = ("read",) if self.action == "get_latest" else ("read", "write")
        if all(allows(rights, role, self.keyspace, name) for role in roles):
            self._as_step().run(world)
        else:
            try:
                result, _ = world.caller.read(self.client, self.place, self._call)
            except kvclient.PermissionDenied:
                world.notes["denied as expected"] += 1
                return
            # A user who may list an empty queue never gets as far as a write.
            is_empty_queue = self.action == "claim" and result is None
            if not (is_empty_queue and allows(rights, "read", self.keyspace, name)):
                raise Failure("not denied", f"{self.client} has only the rights {rights}")

    def _call(self, db, timeout):
        key = self.key_bytes
        return {
            "get_latest": lambda: db.get_latest(key, timeout=timeout),
            "put_if": lambda: db.put_if(key, b"denied", absent=True, timeout=timeout),
            "delete_if": lambda: db.delete_if(key, present=True, timeout=timeout),
            "next_number": lambda: db.next_number(key, timeout=timeout),
            "lock": lambda: db.lock(key, wait=0, renew=False, timeout=timeout).acquire(),
            "claim": lambda: db.claim(timeout=timeout),
        }[self.action]()
