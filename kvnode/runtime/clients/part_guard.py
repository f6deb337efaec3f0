"""Applies the permissions on a large value's key to the value's parts.

The key of a part is a hash, so it does not show which value the part belongs to. The card that is
stored with the parts does (kvproto.formats.parts). If a user's permissions cover only some keys of
a keyspace, `PartGuard` reads the card before it lets an operation on a part begin.

The card therefore decides who has access, and such a user cannot reassign it: the user cannot
delete a card, change its key or its count, or create one for parts that already exist.

Stores of 0.1.0 have no cards. When such a user reads a manifest that has none, the node writes the
card before it returns the manifest.

The guard costs such a user one small quorum read for each request. A card cannot be verified
against the hash, so a user who knows the keys that a value's parts will have, as from before a
restore, can create their card first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import Context
from typing import Any

from kvnode.core.base.commits import units
from kvnode.core.keys import StorageKey, decode_key, is_part
from kvnode.core.messages.events import (
    ClientGet,
    ClientOps,
    ClientWrite,
    DigestResult,
    ErrorCode,
    GetResult,
    Result,
    SessionId,
)
from kvnode.core.ring.quorums import complete_r
from kvnode.core.ring.rights import Role, User
from kvnode.core.ring.scopes import reads_see_all_writes
from kvnode.core.ring.topology import Consistency, Keyspace, Topology
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvnode.runtime.clients.local_client import LocalRequestFailed
from kvnode.runtime.clients.orphaned_parts import PartStore, adopt
from kvnode.runtime.clients.rights.permits import denied, limited_user
from kvnode.runtime.clients.validation import InvalidOperation, rejection
from kvproto.formats.parts import (
    MANIFEST_MARK,
    Card,
    card_key_of,
    card_of,
    first_part_of,
    is_card_key,
)

Operation = ClientGet | ClientWrite


class PartGuard:
    """Delays operations on the parts of a large value until the caller's permission is checked.

    The check reads the card, the record that names the key of the value that the parts belong to.
    """

    def __init__(
        self,
        store: PartStore,
        topology: Callable[[], Topology],
        *,
        answer: Callable[[SessionId, list[Result]], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        """Create the guard of one node.

        Args:
            store: The node's own client, which has all rights.
            topology: Returns the current topology.
            answer: Sends results to a client.
            fail: Ends the node because of a bug.
        """
        self._store = store
        self._topology = topology
        self._answer = answer
        self._fail = fail
        self._tasks: dict[SessionId, dict[asyncio.Task[None], None]] = {}
        self._reads: dict[SessionId, dict[int, StorageKey]] = {}
        """The pending gets of users who may read only some key prefixes, by session and operation
        id.
        """

    def admit(self, ops: ClientOps, begin: Callable[[ClientOps], None]) -> None:
        """Pass the current caller's operations to `begin`, now or once they are allowed.

        An operation that is not allowed is answered with a failure instead. The writes of a commit
        wait and fail together.
        """
        user = limited_user()
        if user is None:
            begin(ops)
            return
        every: list[Operation] = [*ops.gets, *ops.puts]
        held, free = list[list[Operation]](), list[Operation]()
        for unit in units(every):
            if any(_needs_card(user, op) for op in unit):
                held.append(unit)
            else:
                free += unit
        for get in ops.gets:
            if not user.may(Role.READ, get.keyspace.name) and not is_part(get.key):
                self._reads.setdefault(ops.session, {})[get.id] = get.key
        if held:
            self._spawn(ops.session, self._check_all(user, ops.session, held, begin))
            gets = [op for op in free if isinstance(op, ClientGet)]
            puts = [op for op in free if isinstance(op, ClientWrite)]
            ops = ClientOps(ops.session, gets, puts)
        begin(ops)

    def deliver(self, session: SessionId, results: list[Result]) -> None:
        """Send results to a client.

        A large value's manifest is held back until its card exists. The card links the parts to the
        value's key, and a restricted user cannot read the parts without it.
        """
        if reads := self._reads.get(session):
            ready = []
            for result in results:
                # Skip digest results: their ids belong to gets that the client sent to another
                # node.
                key = None if isinstance(result, DigestResult) else reads.pop(result.id, None)
                if key is not None and _has_manifest(result):
                    self._spawn(session, self._deliver_manifest(session, key, result))
                else:
                    ready.append(result)
            results = ready
        if results:
            self._answer(session, results)

    def forget(self, session: SessionId) -> None:
        """Abandon the work for a session that has ended."""
        self._reads.pop(session, None)
        for task in self._tasks.pop(session, ()):
            task.cancel()

    def _spawn(self, session: SessionId, work: Coroutine[Any, Any, None]) -> None:
        # An empty contextvars context has no `CALLER`, so the task runs with the node's own rights.
        task = asyncio.create_task(work, context=Context())
        tasks = self._tasks.setdefault(session, {})
        tasks[task] = None

        def done(_: object) -> None:
            del tasks[task]
            if not task.cancelled() and (bug := task.exception()) is not None:
                self._fail(bug)

        task.add_done_callback(done)

    async def _deliver_manifest(self, session: SessionId, key: StorageKey, result: Result) -> None:
        keyspace, name, entry = decode_key(key)
        if not entry:
            # If this fails, the client's reads of the parts report the error.
            with suppress(LocalRequestFailed):
                await adopt(self._store, keyspace, name, is_card_enough=True)
        self._answer(session, [result])

    async def _check_all(
        self,
        user: User,
        session: SessionId,
        held: Sequence[Sequence[Operation]],
        begin: Callable[[ClientOps], None],
    ) -> None:
        access = PartAccess(self._store, self._topology(), user)
        gets, puts, failures = list[ClientGet](), list[ClientWrite](), list[Result]()
        for unit in held:
            try:
                for op in unit:
                    if _needs_card(user, op):
                        await access.require(op)
            except InvalidOperation as refused:
                failures += [rejection(op, refused.code, str(refused)) for op in unit]
                continue
            # A get becomes a coordinated read. A client-side digest read cannot work, because other
            # replicas give this user no digest of a part.
            gets += [op._replace(epoch=0) for op in unit if isinstance(op, ClientGet)]
            puts += [op for op in unit if isinstance(op, ClientWrite)]
        begin(ClientOps(session, gets, puts))
        if failures:
            self._answer(session, failures)


class PartAccess:
    """Authorizes one user's operations on parts of large values. Each key is read at most once."""

    def __init__(self, store: PartStore, topology: Topology, user: User) -> None:
        self._store = store
        self._topology = topology
        self._user = user
        self._known: dict[tuple[str, bytes], tuple[bytes, ...]] = {}
        self._failure = ""

    async def require(self, op: Operation) -> None:
        """Check the user's permission for a part of a large value, or for the value's card record.

        Raises:
            InvalidOperation: The user lacks the permission, or the card cannot be read now.
        """
        keyspace, key = op.keyspace, decode_key(op.key).partition_part
        role = Role.READ if isinstance(op, ClientGet) else Role.WRITE
        stored = await self._values(keyspace, card_key_of(key))
        cards = [card for card in map(card_of, stored) if card is not None]
        if len(cards) < len(stored):
            is_allowed = False
        elif isinstance(op, ClientWrite) and is_card_key(key) and type(op.operation) is not Touch:
            is_allowed = await self._may_write_card(op, key, cards)
        elif cards:
            is_allowed = all(self._user.may(role, keyspace.name, card.key) for card in cards)
        else:
            # Clients must be able to find out that the parts of a value are gone.
            is_allowed = role is Role.READ and not await self._values(keyspace, key)
        if not is_allowed:
            raise denied(self._user, role, keyspace.name)

    async def _may_write_card(self, put: ClientWrite, key: bytes, cards: Sequence[Card]) -> bool:
        user, keyspace = self._user, put.keyspace.name
        writes_all = user.may(Role.WRITE, keyspace)
        if isinstance(put.operation, Delete):
            # Restoring a backup also writes the tombstones of deleted cards.
            return writes_all and not cards
        new = card_of(put.operation.value) if isinstance(put.operation, Put) else None
        if new is None or not user.may(Role.WRITE, keyspace, new.key):
            return False
        if cards:
            return all((card.key, card.count) == (new.key, new.count) for card in cards)
        if writes_all and not user.may(Role.READ, keyspace, new.key):
            # Allow a restore, which writes parts and cards in any order. This user gains no read
            # access.
            return True
        return not await self._values(put.keyspace, first_part_of(key))

    async def _values(self, keyspace: Keyspace, key: bytes) -> tuple[bytes, ...]:
        """Return the values of a key.

        Raises:
            InvalidOperation: The key cannot be read now.
        """
        name = keyspace.name, key
        if name not in self._known and not self._failure:
            try:
                self._known[name] = await self._read(keyspace, key)
            except LocalRequestFailed as exc:
                self._failure = f"cannot check the permissions on a large value right now: {exc}"
        if name not in self._known:
            raise InvalidOperation(self._failure, ErrorCode.UNAVAILABLE)
        return self._known[name]

    async def _read(self, keyspace: Keyspace, key: bytes) -> tuple[bytes, ...]:
        """Read a key. An absence grants access, so it must not come from a missed write."""
        store, topology = self._store, self._topology
        found = await store.get(keyspace.name, key)
        if found or reads_see_all_writes(topology, keyspace):
            return found
        if topology.is_multi_region:
            return await store.get(keyspace.name, key, level=Consistency.EACH)
        return await store.get(keyspace.name, key, r=complete_r(topology, keyspace))


def _needs_card(user: User, op: Operation) -> bool:
    """Return whether authorizing `op` requires looking up which large value its key belongs to.

    That is the case for a part or card record, unless keyspace-wide permissions already allow `op`.
    """
    if not is_part(op.key):
        return False
    keyspace = op.keyspace.name
    if isinstance(op, ClientGet):
        return not user.may(Role.READ, keyspace)
    if not user.may(Role.WRITE, keyspace):
        return True
    # A user who could point a card record at another key could then read that large value's parts.
    return is_card_key(decode_key(op.key).partition_part) and not user.may(Role.READ, keyspace)


def _has_manifest(result: Result) -> bool:
    if not isinstance(result, GetResult):
        return False
    siblings = result.detail.siblings if result.detail else ()
    values = (result.value or b"", *(sibling.value for sibling in siblings))
    return any(value.startswith(MANIFEST_MARK) for value in values)
