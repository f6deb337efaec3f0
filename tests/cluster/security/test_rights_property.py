"""Users with random rights call every route, and neither see nor change anything beyond them.

Every key, collection, value and part contains a unique marker. After each call the test looks for
the markers that the user may not read in everything the node returned, and compares the status with
its own model of the rights. After each user it compares the stored records, users and keyspaces.

The routes come from the service descriptors and from the table of HTTP routes. A method for which
`Requests` makes no request fails the test. The Redis commands come from the command table. They are
sent for strings, and then for keys of their own data type: directly, from scripts and over gRPC.
"""

from __future__ import annotations

import random
import re
import ssl
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import pytest
from google.protobuf import empty_pb2
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

import kvnode.redis.commands.catalog  # noqa: F401 (fills the command table)
from kvclient import Right
from kvclient.testing import Cluster
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.saved import SavedVersion, packed, saved_contents
from kvnode.redis.execution.table import Command, all_commands
from kvnode.runtime.access.route_permissions import HTTP_ROUTES, METHODS
from kvproto import kv_pb2 as pb
from kvproto import page_pb2, peer_pb2
from kvproto.formats.conditional import Action, ConditionalRequest, encode_request
from kvproto.formats.parts import Card, is_card_key, is_part_key
from tests.support import seeds
from tests.support.clients.callers import CLUSTER, KV, PASSWORD, Caller, Reply, large_value
from tests.support.clients.resp import Error, RespClient
from tests.support.clients.resp import packed as packed_command
from tests.support.processes.nodes import wait_for_topology
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

KEYSPACES = ("default", "other")
PREFIXES = (b"a:", b"a:b:", b"c:", b"\0")
"""Keys begin with these. The last one is also how the keys of parts begin."""
RIGHT_PREFIXES = (b"", b"", *PREFIXES, b"\0kvnode.part\0")
DENIED = "PERMISSION_DENIED"
MARKER = re.compile(rb"<<\d{5}>>")
SERVED = (pb, page_pb2, peer_pb2, health_pb2, reflection_pb2)


class Item(NamedTuple):
    """One stored record."""

    keyspace: str
    collection: bytes
    key: bytes
    value: bytes
    owner: bytes
    """The key that decides about rights: its own, its collection's or its large value's."""

    @property
    def is_part(self) -> bool:
        return not self.collection and is_part_key(self.key)

    @property
    def name(self) -> dict[str, Any]:
        """The fields that name it in a unary request."""
        if not self.collection:
            return {"keyspace": self.keyspace, "key": self.key}
        entry = pb.Entry(collection=self.collection, key=self.key)
        return {"keyspace": self.keyspace, "entry": entry}


class Call(NamedTuple):
    request: Any
    is_allowed: bool | None
    """None if the call may go either way."""


class Model:
    """The rights of one user, as docs/operate/security.md describes them."""

    def __init__(self, rights: list[tuple[str, str, bytes]]) -> None:
        self.rights = rights

    def may(self, role: str, keyspace: str = "", key: bytes = b"") -> bool:
        return any(
            its_role in (role, "admin")
            and its_keyspace in ("", keyspace)
            and key.startswith(prefix)
            for its_role, its_keyspace, prefix in self.rights
        )

    def reads(self, item: Item) -> bool:
        return self.may("read", item.keyspace, item.owner)

    def writes(self, item: Item) -> bool:
        return self.may("write", item.keyspace, item.owner)

    def has_all_of(self, keyspace: str) -> bool:
        return self.may("read", keyspace) and self.may("write", keyspace)


def random_rights(rng: random.Random) -> list[tuple[str, str, bytes]]:
    """Return rights that fall short of administering the cluster."""
    rights = {
        (rng.choice(("read", "write")), rng.choice(KEYSPACES), rng.choice(RIGHT_PREFIXES))
        for _ in range(rng.choice((0, 1, 2, 3, 4, 5)))
    }
    rare = [("admin", rng.choice(KEYSPACES), b""), ("read", "", b""), ("write", "", b"")]
    return sorted(rights | {right for right in rare if rng.random() < 0.12})


class World:
    """The cluster's data, and which key each marker belongs to."""

    def __init__(self, root: Caller) -> None:
        self.root = root
        self.owners: dict[bytes, tuple[str, bytes]] = {}
        self.items: list[Item] = []
        self.returned: set[bytes] = set()
        """The markers that any user received."""
        for keyspace in KEYSPACES:
            for prefix in PREFIXES:
                self._add_items(keyspace, prefix)
        self.store(self.items)
        conflicts = [self.conflict(item) for item in self.items if not item.is_part]
        self.call(CLUSTER + "RestoreConflicts", pb.RestoreConflictsRequest(conflicts=conflicts))

    def marker(self, keyspace: str, prefix: bytes) -> bytes:
        """Return a new marker that belongs to the keys with this prefix."""
        made = b"<<%05d>>" % len(self.owners)
        self.owners[made] = keyspace, prefix
        return made

    def _add_items(self, keyspace: str, prefix: bytes) -> None:
        marker = partial(self.marker, keyspace, prefix)
        plain, counter, room, large = (prefix + marker() for _ in range(4))
        _, records = large_value(large, [marker(), marker()])
        self.items += [
            Item(keyspace, b"", plain, marker(), plain),
            Item(keyspace, b"", counter, b"7", counter),
            Item(keyspace, room, marker(), marker(), room),
            *(Item(keyspace, b"", key, value, large) for key, value in records.items()),
        ]

    def conflict(self, item: Item) -> pb.Conflict:
        return pb.Conflict(
            keyspace=item.keyspace,
            collection=item.collection,
            key=item.key,
            siblings=[pb.Sibling(actor=1, counter=1, timestamp=1, value=item.value)],
            winner=pb.Sibling(actor=2, counter=1, timestamp=2),
            settled_ms=int(time.time() * 1_000),
        )

    def call(self, path: str, request: Any) -> Reply:
        reply = self.root.call(path, request)
        assert reply.code == "OK", reply
        return reply

    def store(self, items: list[Item]) -> None:
        for item in items:
            self.call(KV + "Put", pb.PutRequest(**item.name, value=item.value, w=3))

    def records(self) -> dict[tuple[str, bytes, bytes], bytes]:
        """Return all stored versions, with their timestamps and expiries."""
        found = {}
        for keyspace in KEYSPACES:
            request = pb.ListRequest(keyspace=keyspace, what=pb.LIST_RECORDS, r=3)
            while True:
                page = self.call(KV + "List", request).parsed(pb.ListResponse)
                found |= {
                    (keyspace, each.collection, each.key): each.value for each in page.entries
                }
                if not page.next:
                    break
                request.cursor = page.next
        return found

    def settings(self, model: Model) -> list[Any]:
        """Return the state of the cluster that this user may not change, apart from records."""
        empty = empty_pb2.Empty()
        topology = self.call(CLUSTER + "GetTopology", empty).parsed(pb.Topology)
        found = [
            list(topology.members),
            topology.paused,
            [each for each in topology.keyspaces if not model.may("admin", each.name)],
            self.call(CLUSTER + "ListUsers", empty).parsed(pb.Users),
            self.call(CLUSTER + "GetRepair", empty).parsed(pb.Repair),
        ]
        for keyspace in KEYSPACES:
            if not model.may("write", keyspace):
                request = pb.ListConflictsRequest(keyspace=keyspace, state="settled")
                page = self.call(CLUSTER + "ListConflicts", request).parsed(
                    pb.ListConflictsResponse
                )
                found.append([(each.key, each.settled_ms) for each in page.conflicts])
        return found

    def leaks(self, model: Model, data: bytes) -> list[bytes]:
        """Return the markers and the keys of parts in `data` that the user may not read."""
        self.returned.update(MARKER.findall(data))
        found = [each for each in MARKER.findall(data) if not model.may("read", *self.owners[each])]
        hidden = (item.key[-36:-4] for item in self.items if item.is_part and not model.reads(item))
        return found + [part_id for part_id in hidden if part_id in data]


class Requests:
    """Makes a random request for each method, and says whether the user may send it."""

    def __init__(self, world: World, model: Model, rng: random.Random, user: str) -> None:
        self._world, self._model, self._rng, self._user = world, model, rng, user
        self.expected: dict[int, bool | None] = {}
        """Whether each operation of the latest pipeline frame is allowed, by id."""
        self.read: list[Item] = []
        """The items of permitted conditional reads, which may store the same value again."""

    def by_method(self) -> dict[str, Callable[[], Call]]:
        def empty(is_allowed: bool | None) -> Callable[[], Call]:
            return lambda: Call(empty_pb2.Empty(), is_allowed)

        return {
            "Get": self._get,
            "Put": self._put,
            "Delete": self._delete,
            "Increment": self._increment,
            "Touch": self._touch,
            "Conditional": self._conditional,
            "List": self._list,
            "Lists": self._list,
            "Changes": self._changes,
            "ChangePages": self._changes,
            "Restore": self._restore,
            "Pipeline": self._pipeline,
            "Commands": self._commands,
            "ListConflicts": self._list_conflicts,
            "RestoreConflicts": self._restore_conflicts,
            "GetConvergence": self._convergence,
            "WhyNotReaped": self._why_not_reaped,
            "ChangeTopology": self._change,
            "PlanTopology": self._change,
            **dict.fromkeys(("GetTopology", "GetStatus", "GetHints", "GetRepair"), empty(True)),
            "GetCompaction": empty(True),
            **dict.fromkeys(
                ("ListUsers", "StartRepair", "CancelRepair", "StartCompaction"), empty(False)
            ),
            "AcceptLoss": empty(False),
            **dict.fromkeys(("GetWork", "Link", "Bulk"), empty(False)),
            **dict.fromkeys(("Health/Check", "Health/List", "Health/Watch"), empty(None)),
            "ServerReflection/ServerReflectionInfo": lambda: Call(
                reflection_pb2.ServerReflectionRequest(list_services="*"), True
            ),
        }

    def _item(self) -> Item:
        return self._rng.choice(self._world.items)

    def _may_write(self, item: Item) -> bool | None:
        # The rules for writing a card have their own tests.
        if self._model.writes(item) and item.is_part and not self._model.has_all_of(item.keyspace):
            return None if is_card_key(item.key) else True
        return self._model.writes(item)

    def _may_increment(self, item: Item) -> bool:
        if item.is_part:
            return self._model.has_all_of(item.keyspace)
        return self._model.reads(item) and self._model.writes(item)

    def _value(self, item: Item) -> bytes:
        """Return a value to write. For a card it is an attempt to claim the parts."""
        if item.is_part and is_card_key(item.key):
            return Card(count=2, key=self._rng.choice(PREFIXES) + b"claimed").encoded()
        return b"written"

    def _get(self) -> Call:
        item = self._item()
        request = pb.GetRequest(**item.name, explain=self._rng.random() < 0.5)
        return Call(request, self._model.reads(item))

    def _put(self) -> Call:
        item = self._item()
        return Call(pb.PutRequest(**item.name, value=self._value(item)), self._may_write(item))

    def _delete(self) -> Call:
        item = self._item()
        return Call(pb.DeleteRequest(**item.name), self._may_write(item))

    def _increment(self) -> Call:
        item = self._item()
        request = pb.IncrementRequest(**item.name, by=self._rng.choice((0, 1)))
        return Call(request, self._may_increment(item))

    def _touch(self) -> Call:
        item = self._item()
        return Call(pb.TouchRequest(**item.name, ttl_ms=3_600_000), self._may_write(item))

    def _commands(self) -> Call:
        item = self._rng.choice([x for x in self._world.items if "key" in x.name and not x.is_part])
        command = pb.Command(arguments=[b"EXISTS", item.key])
        request = pb.CommandsRequest(keyspace=item.keyspace, commands=[command])
        return Call(request, self._model.reads(item) or self._model.writes(item))

    def _may_decide(self, item: Item, action: Action) -> bool | None:
        """Return whether the user may send a conditional call. A read is noted in `read`."""
        if item.is_part:
            return None  # The request is invalid for everyone.
        if action is not Action.READ:
            return self._model.reads(item) and self._model.writes(item)
        if self._model.reads(item):
            self.read.append(item)
        return self._model.reads(item)

    def _conditional(self) -> Call:
        item, action = self._item(), self._rng.choice([*Action])
        request = pb.ConditionalRequest(**item.name, action=action)
        if action is Action.PUT:  # The condition is false, so the response has the value.
            request.condition, request.value = pb.IF_ABSENT, b"written"
        return Call(request, self._may_decide(item, action))

    def _why_not_reaped(self) -> Call:
        item = self._item()
        key = item.collection or item.key
        is_allowed = self._model.may("read", item.keyspace, b"" if item.is_part else key)
        return Call(pb.WhyNotReapedRequest(keyspace=item.keyspace, key=key), is_allowed)

    def _changes(self) -> Call:
        own = [prefix for _, _, prefix in self._model.rights]
        keyspace, prefix = self._item().keyspace, self._rng.choice((*RIGHT_PREFIXES, *own, *own))
        request = pb.ChangesRequest(keyspace=keyspace, prefix=prefix, snapshot=True, limit=20)
        return Call(request, self._model.may("read", keyspace, prefix))

    def _list(self) -> Call:
        rng, item = self._rng, self._item()
        request = pb.ListRequest(
            keyspace=item.keyspace,
            what=rng.choice(pb.ListWhat.values()),
            limit=rng.choice((0, 1, 3)),
            timeout_ms=rng.choice((0, 5)),
        )
        if item.collection and request.what != pb.LIST_COLLECTIONS:
            request.collection, request.reverse = item.collection, rng.random() < 0.5
            return Call(request, self._model.reads(item))
        own = [prefix for _, _, prefix in self._model.rights]
        request.prefix = rng.choice((*RIGHT_PREFIXES, *own, *own))
        if request.what == pb.LIST_COLLECTIONS:
            request.with_entries = rng.random() < 0.5
        needed = b"" if request.what == pb.LIST_RECORDS else request.prefix
        return Call(request, self._model.may("read", item.keyspace, needed))

    def _stamp(self) -> int:
        return int(time.time() * 1_000) << 16

    def _restore(self) -> Call:
        item = self._item()
        saved = SavedVersion(self._stamp(), self._rng.randbytes(16), 0, False, self._value(item))
        entry = pb.ListEntry(collection=item.collection, key=item.key, value=packed([saved]))
        request = pb.RestoreRequest(keyspace=item.keyspace, entries=[entry])
        return Call(request, self._may_write(item))

    def _pipeline(self) -> Call:
        """Return a frame of gets, digests and writes."""
        rng, request = self._rng, pb.PipelineRequest(format=1, keyspaces=KEYSPACES)
        topology = self._world.call(CLUSTER + "GetTopology", empty_pb2.Empty()).parsed(pb.Topology)
        request.epoch = topology.epoch
        self.expected = {}
        for number, item in enumerate(rng.sample(self._world.items, 18), 1):
            columns = (request.gets, request.puts, request.digests)[number % 3]
            columns.id.append(number)
            columns.key.append(item.key)
            columns.collection.append(item.collection)
            columns.keyspace.append(KEYSPACES.index(item.keyspace))
            self.expected[number] = self._model.reads(item)
            flags = pb.IN_COLLECTION if item.collection else 0
            if columns is request.gets:
                columns.flags.append(flags | rng.choice((0, pb.GET_EXPLAIN, pb.GET_DIRECT)))
            elif columns is request.puts and rng.random() < 0.3:
                action = rng.choice([*Action])
                columns.flags.append(flags | pb.PUT_CONDITIONAL)
                columns.value.append(encode_request(ConditionalRequest(action)))
                columns.write_id.append(rng.randbytes(16))
                columns.timestamp.append(self._stamp())
                self.expected[number] = self._may_decide(item, action)
            elif columns is request.puts:
                kind = rng.choice((0, pb.PUT_DELETE, pb.PUT_TOUCH, pb.PUT_INCREMENT))
                columns.flags.append(flags | kind)
                columns.value.append({0: self._value(item), pb.PUT_INCREMENT: b"0"}.get(kind, b""))
                writer = (int(time.time() // 60) << 37 | rng.getrandbits(37)).to_bytes(8)
                columns.write_id.append(writer + (1).to_bytes(8))
                columns.timestamp.append(self._stamp())
                may = self._may_increment if kind == pb.PUT_INCREMENT else self._may_write
                self.expected[number] = may(item)
        return Call(request, True)

    def _list_conflicts(self) -> Call:
        rng = self._rng
        request = pb.ListConflictsRequest(
            keyspace=rng.choice(("", *KEYSPACES, *KEYSPACES)),
            limit=rng.choice((0, 5)),
            state=rng.choice(("", "settled")),
        )
        return Call(request, self._model.may("read", request.keyspace))

    def _restore_conflicts(self) -> Call:
        item = self._rng.choice([each for each in self._world.items if not each.is_part])
        request = pb.RestoreConflictsRequest(conflicts=[self._world.conflict(item)])
        return Call(request, self._model.may("write", item.keyspace) and self._model.reads(item))

    def _convergence(self) -> Call:
        kick = self._rng.random() < 0.5
        return Call(pb.GetConvergenceRequest(kick=kick), bool(self._model.rights) or not kick)

    def _change(self) -> Call:
        rng, keyspace = self._rng, self._rng.choice(KEYSPACES)
        promoted = pb.UserSettings(name=self._user, rights=[pb.Right(role="admin")], judges=True)
        alter = pb.Change(alter_keyspace=pb.KeyspaceSettings(name=keyspace, sloppy=True))
        forbidden = [
            pb.Change(create_keyspace=pb.KeyspaceSettings(name="mine")),
            pb.Change(create_user=pb.UserSettings(name="eve", password="p")),
            pb.Change(alter_user=promoted),
            pb.Change(alter_user=pb.UserSettings(name="root", password="p")),
            pb.Change(remove_user="root"),
            pb.Change(remove_node=pb.NodeLeaves(node="n3")),
            pb.Change(set_node=pb.Member(id="n3", rack="mine")),
            pb.Change(transfers=pb.TRANSFERS_PAUSE),
            pb.Change(recover=pb.NodesLost(node=["n2", "n3"])),
        ]
        if not self._model.may("admin", keyspace):
            forbidden.append(pb.Change(drop_keyspace=keyspace))
        changes = rng.choice(([alter], [rng.choice(forbidden)], [alter, rng.choice(forbidden)]))
        request = pb.ChangeTopologyRequest(id=rng.randbytes(16), changes=changes)
        return Call(request, changes == [alter] and self._model.may("admin", keyspace))


def method_paths() -> list[str]:
    """Return the path of every method of every service that a node serves."""
    paths = {
        f"/{service.full_name}/{method.name}"
        for module in SERVED
        for service in module.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    return sorted(paths | METHODS.keys())


def short_name(path: str) -> str:
    """Return the name of a method in `Requests.by_method`."""
    return path.rpartition("/" if path.startswith("/kvnode.") else ".")[2]


def check_frames(reply: Reply, expected: dict[int, bool | None]) -> None:
    """Check that a pipeline denied exactly the operations that the model forbids."""
    denied = {}
    for frame in map(pb.PipelineResponse.FromString, reply.messages):
        assert not frame.topology.users
        denied |= dict.fromkeys([*frame.gets.id, *frame.puts.id], False)
        denied |= {each.id: each.code == pb.PERMISSION_DENIED for each in frame.failures}
        for number, digest in zip(frame.digests.id, frame.digests.digest, strict=True):
            assert expected[number] or not digest
            denied[number] = not expected[number]
    assert denied.keys() == expected.keys()
    assert [number for number in expected if denied[number] is expected[number]] == []


def check_call(world: World, model: Model, caller: Caller, path: str, call: Call) -> Reply:
    """Make a call and follow a few of its cursors. Return the first reply."""
    replies: list[Reply] = []
    while len(replies) < 4:
        reply = caller.call(path, call.request, most=1 if "Watch" in path else None)
        replies.append(reply)
        story = path, call.request, model.rights, reply
        assert not world.leaks(model, b" ".join([*reply.messages, reply.error])), story
        is_denied, cursor = reply.code == DENIED, b""
        if reply.code == "OK" and isinstance(call.request, pb.ListRequest):
            page = reply.parsed(pb.ListResponse)
            is_denied = page.failure.code == pb.PERMISSION_DENIED
            cursor = call.request.cursor = page.next
        elif reply.code == "OK" and isinstance(call.request, pb.ChangesRequest):
            page = reply.parsed(pb.ChangesResponse)
            is_denied = page.failure.code == pb.PERMISSION_DENIED
            cursor = call.request.cursor = page.cursor
        elif reply.code == "OK" and isinstance(call.request, pb.CommandsRequest):
            is_denied = reply.parsed(pb.CommandsResponse).replies[0].error.code == "NOPERM"
        elif reply.code == "OK" and isinstance(call.request, pb.ListConflictsRequest):
            cursor = call.request.after = reply.parsed(pb.ListConflictsResponse).next
        assert is_denied is not call.is_allowed, story
        if not cursor:
            break
    return replies[0]


def try_everything(world: World, model: Model, caller: Caller, requests: Requests) -> None:
    makers = requests.by_method()
    for path in method_paths():
        is_about_keys = path.startswith(KV) or "Conflicts" in path
        for _ in range(4 if is_about_keys else 1):
            reply = check_call(world, model, caller, path, makers[short_name(path)]())
            if path == KV + "Pipeline":
                check_frames(reply, requests.expected)
    for role, keyspace, prefix in model.rights:
        if role == "read" and prefix:
            # A page that runs out of time ends at an arbitrary key, on a fast or a slow machine.
            for timeout_ms in (2, 4, 8, 16, 32, 64):
                request = pb.ListRequest(
                    keyspace=keyspace, prefix=prefix, limit=1, timeout_ms=timeout_ms
                )
                check_call(world, model, caller, KV + "Lists", Call(request, True))
    for path in HTTP_ROUTES:
        status, body = caller.page(path)
        assert not world.leaks(model, body), (path, model.rights)
        assert (status == 403) is (path == "/cluster.json" and not model.may("read")), path


def contents(record: bytes) -> set[tuple[bytes, int, bool]]:
    """Return the values of a saved record with their expiries, but without their write ids."""
    versions = saved_contents(record).versions
    return {(each.value, each.expires_ms, each.is_deleted) for each in versions}


_HOUR_MS, _IN_2100_S = 3_600_000, 4_102_444_800
REDIS_OPTIONS: dict[str, list[list[Any]]] = {
    "AUTH": [["user", PASSWORD]],
    "COMMAND GETKEYS": [["get", "a"]],
    "CLIENT KILL": [["TYPE", "normal"], ["TYPE", "pubsub"], ["USER", "root"]],
    "CONFIG GET": [["*"]],
    "COPY": [["REPLACE"], ["DB", 0, "REPLACE"], ["DB", "other", "REPLACE"]],
    "EXPIREAT": [[_IN_2100_S]],
    "GETEX": [[], ["PX", _HOUR_MS]],
    "GETRANGE": [[0, -1]],
    "KEYS": [["*"], ["a:*"], ["*<<*"]],
    "PEXPIREAT": [[1_000 * _IN_2100_S]],
    "SCAN": [[0, "COUNT", 2_000], [0, "MATCH", "a:*"], [1 << 52]],
    "SELECT": [[1], ["other"]],
    "SET": [["v"], ["v", "GET"], ["v", "NX", "GET"], ["v", "XX"], ["v", "KEEPTTL"]],
    "SETRANGE": [[0, "v"], [0, ""]],
    "SUBSTR": [[0, -1]],
}
"""The arguments after the keys, where a number for each required argument would test too little."""
REDIS_NAMES_A_CHANNEL = ("PUBLISH", "SPUBLISH", "SUBSCRIBE", "SSUBSCRIBE")


def sufficient(command: Command, role: str) -> tuple[str, ...]:
    """Return the roles of which any one meets a command's need for `role`."""
    return ("read", "write") if command.is_metadata else (role,)


class RedisUser:
    """Sends every Redis command as one user, while root has connections to the same node."""

    def __init__(self, cluster: Cluster, world: World, model: Model, rng: random.Random) -> None:
        self._world, self._model, self._rng = world, model, rng
        self._address = cluster.node(rng.choice(cluster.ids)).address
        self._tls = ssl.create_default_context(cafile=cluster.directory / "certs" / "ca.crt")
        self.read: set[tuple[str, bytes, bytes]] = set()
        """The keys of commands that were not denied."""

    def connect(self, name: str, keyspace: str) -> RespClient:
        client = RespClient(self._address, tls=self._tls)
        assert client.pipeline([("AUTH", name, PASSWORD), ("SELECT", keyspace)]) == [b"OK"] * 2
        return client

    def try_everything(self) -> None:
        keyspace = self._rng.choice(KEYSPACES)
        with self.connect("root", keyspace) as root, self.connect("root", keyspace) as listener:
            root("CLIENT", "SETNAME", self._world.marker("root's connections", b""))
            listener("SUBSCRIBE", b"z:" + self._world.marker(keyspace, b"z:"))
            for space in KEYSPACES:
                with self.connect("user", space) as user:
                    for command in all_commands():
                        if command.keys.first and command.name not in TYPED_ARGUMENTS:
                            self._try_with_keys(user, space, command)
            with self.connect("user", keyspace) as user:
                for command in sorted(all_commands(), key=lambda each: each.name == "QUIT"):
                    if not (command.keys.first or command.keys.find):
                        self._try_without_keys(user, keyspace, command)
            self._listen(root, keyspace)
            assert root("PING") == b"PONG" and listener("PING")

    def _arguments(self, command: Command, keys: list[bytes]) -> list[Any]:
        words: list[Any] = command.name.split()
        for key in keys:
            words += [key, "v"][: command.keys.step]
        if options := REDIS_OPTIONS.get(command.name):
            return words + self._rng.choice(options)
        return words + [_HOUR_MS] * (abs(command.arity) - len(words))

    def _check_reply(self, arguments: list[Any], reply: Any) -> None:
        own = b" ".join(each for each in arguments if isinstance(each, bytes))
        shown = b" ".join(flattened(reply))
        leaks = [each for each in self._world.leaks(self._model, shown) if each not in own]
        assert not leaks, (arguments, self._model.rights, reply)

    def _try_with_keys(self, user: RespClient, keyspace: str, command: Command) -> None:
        rng, model = self._rng, self._model
        items = [i for i in self._world.items if i.keyspace == keyspace and not i.collection]
        own = [each for each in items if model.reads(each) or model.writes(each)]
        count = 1 if command.keys.first == command.keys.last else 2
        chosen = [rng.choice(rng.choice((items, own or items))) for _ in range(count)]
        arguments = self._arguments(command, [each.key for each in chosen])
        if "DB" in arguments:  # The destination of COPY is an item of that database.
            space = arguments[arguments.index("DB") + 1] or "default"
            there = [i for i in self._world.items if i.keyspace == space and not i.collection]
            chosen[1] = rng.choice(there)
            arguments[2] = chosen[1].key
        if rng.random() < 0.25:
            _, queued, replies = user.pipeline(["MULTI", arguments, "EXEC"])
            reply = replies[0] if queued == b"QUEUED" else queued
        else:
            reply = user(*arguments)
        user("UNWATCH")
        self._check_reply(arguments, reply)
        story, code = (arguments, model.rights, reply), getattr(reply, "code", "")
        assert command.roles, f"{command.name} has keys but needs no right"
        needs = zip(command.key_roles, chosen, strict=False)
        if not all(
            any(model.may(each, i.keyspace, i.key) for each in sufficient(command, role))
            for roles, i in needs
            for role in roles
        ):
            assert code == "NOPERM", story
        elif all(model.has_all_of(each) for each in KEYSPACES):
            assert code != "NOPERM", story
        if code != "NOPERM":
            self.read.update(each[:3] for each in chosen)

    def _try_without_keys(self, user: RespClient, keyspace: str, command: Command) -> None:
        """Send a command after undoing what the previous one has done to the connection."""
        arguments, is_allowed = self._arguments(command, []), None
        if command.name.startswith("FLUSH"):
            if self._model.may("admin", keyspace if command.name == "FLUSHDB" else "default"):
                return
            is_allowed = False
        elif command.group == "diagnostics":
            is_allowed = self._model.may("admin")
        elif command.name in REDIS_NAMES_A_CHANNEL:
            arguments[1] = channel = self._rng.choice(PREFIXES)
            if "PUBLISH" in command.name:
                is_allowed = self._model.may("write", keyspace, channel)
        *before, reply = user.pipeline(
            ["RESET", ("AUTH", "user", PASSWORD), ("SELECT", keyspace), arguments]
        )
        assert before == [b"RESET", b"OK", b"OK"]
        self._check_reply(arguments, reply)
        assert (getattr(reply, "code", "") == "NOPERM") is not is_allowed, (arguments, reply)

    def _listen(self, root: RespClient, keyspace: str) -> None:
        with self.connect("user", keyspace) as user:
            user("PSUBSCRIBE *")
            for prefix in PREFIXES:
                root("PUBLISH", prefix + b"news", self._world.marker(keyspace, prefix))
            user.socket.sendall(packed_command("RESET"))
            while (message := user.receive()) != b"RESET":
                self._check_reply([], message)


SECRET = 7_654_321
"""A score and a count. Its first digits are as secret as a marker."""
TYPED_KEYS = {
    "H": "HSET K f M n SECRET M v", "S": "SADD K m M", "Z": "ZADD K SECRET m SECRET M",
    "L": "RPUSH K M m M", "X": "XADD K 1-1 M M", "P": "PFADD K M",
}  # fmt: skip
"""The commands that create the keys. K stands for a key, and M for a new marker."""
TYPED_ARGUMENTS = {
    name: (letter, arguments.split(" | "))
    for letter, names, arguments in (
        ("H", "HGETALL HKEYS HLEN HVALS", "K"),
        ("H", "HDEL HEXISTS HGET HMGET HSTRLEN", "K f"),
        ("H", "HSET HMSET HSETNX HINCRBY HINCRBYFLOAT", "K f 0 | K n 0"),
        ("H", "HRANDFIELD", "K 5 WITHVALUES"),
        ("H", "HSCAN", "K 0"),
        ("S", "SCARD SMEMBERS", "K"),
        ("S", "SADD SISMEMBER SMISMEMBER SREM", "K m"),
        ("S", "SDIFF SDIFFSTORE SINTER SINTERSTORE SUNION SUNIONSTORE", "K K"),
        ("S", "SINTERCARD", "2 K K"),
        ("S", "SMOVE", "K K m"),
        ("S", "SPOP SRANDMEMBER", "K 2"),
        ("S", "SSCAN", "K 0"),
        ("Z", "ZCARD ZPOPMAX ZPOPMIN ZRANDMEMBER", "K"),
        ("Z", "ZADD", "K 1 new | K INCR 0 m | K XX INCR 0 m | K GT CH 0 m"),
        ("Z", "ZINCRBY", "K 0 m"),
        ("Z", "ZMSCORE ZRANK ZREM ZREVRANK ZSCORE", "K m"),
        ("Z", "ZRANGE ZREVRANGE ZREMRANGEBYRANK", "K 0 0"),
        ("Z", "ZCOUNT ZRANGEBYSCORE ZREMRANGEBYSCORE", "K -inf inf"),
        ("Z", "ZREVRANGEBYSCORE", "K inf -inf"),
        ("Z", "ZLEXCOUNT ZRANGEBYLEX ZREMRANGEBYLEX", "K - +"),
        ("Z", "ZREVRANGEBYLEX", "K + -"),
        ("Z", "ZDIFF ZINTER ZINTERCARD ZUNION", "2 K K"),
        ("Z", "ZDIFFSTORE ZINTERSTORE ZUNIONSTORE", "K 1 K"),
        ("Z", "ZRANGESTORE", "K K 0 -1"),
        ("Z", "ZSCAN", "K 0"),
        ("Z", "ZMPOP", "2 K K MIN"),
        ("Z", "BZMPOP", "0.01 2 K K MIN"),
        ("Z", "BZPOPMAX BZPOPMIN", "K K 0.01"),
        ("L", "LLEN LPOP RPOP", "K"),
        ("L", "LPOS LPUSH LPUSHX RPUSH RPUSHX", "K m"),
        ("L", "LINDEX", "K 0"),
        ("L", "LINSERT", "K BEFORE m new"),
        ("L", "LRANGE LTRIM", "K 0 1"),
        ("L", "LREM LSET", "K 1 m"),
        ("L", "LMOVE", "K K LEFT RIGHT"),
        ("L", "BLMOVE", "K K LEFT RIGHT 0.01"),
        ("L", "RPOPLPUSH", "K K"),
        ("L", "BLPOP BRPOP BRPOPLPUSH", "K K 0.01"),
        ("L", "LMPOP", "2 K K LEFT"),
        ("L", "BLMPOP", "0.01 2 K K LEFT"),
        ("X", "XADD", "K * f v | K 1-1 f v"),
        ("X", "XDEL", "K 1-2"),
        ("X", "XLEN", "K"),
        ("X", "XRANGE", "K - +"),
        ("X", "XREVRANGE", "K + -"),
        ("X", "XREAD", "STREAMS K K 0 0"),
        ("X", "XTRIM", "K MAXLEN 5"),
        ("P", "PFADD", "K m"),
        ("P", "PFCOUNT PFMERGE", "K K"),
    )
    for name in names.split()
}
"""For each command of a data type: the letter in `TYPED_KEYS`, and some choices of arguments."""
FOR_ANY_TYPE = {
    "COPY": "K K REPLACE", "DEL": "K", "PEXPIRE": "K 3600000", "RENAME": "K K", "TYPE": "K",
}  # fmt: skip
CALL = "return redis.pcall(unpack(ARGV))"


class TypedUser:
    """Sends every command of the data types as one user, on keys that are new for this user."""

    def __init__(self, world: World, model: Model, rng: random.Random, keyspace: str) -> None:
        self._world, self._model, self._rng, self._keyspace = world, model, rng, keyspace
        self.keys: dict[str, list[bytes]] = {letter: [] for letter in TYPED_KEYS}
        self.allowed = 0

    def create_keys(self, root: RespClient) -> None:
        for letter, line in TYPED_KEYS.items():
            for prefix in PREFIXES:
                marker = partial(self._world.marker, self._keyspace, prefix)
                key = prefix + marker()
                known = {"K": key, "SECRET": SECRET}
                words = [marker() if x == "M" else known.get(x, x) for x in line.split()]
                assert not isinstance(reply := root(*words), Error), reply
                self.keys[letter].append(key)

    def try_everything(self, user: RespClient, caller: Caller) -> None:
        rng, commands = self._rng, all_commands()
        rng.shuffle(commands)
        for command in commands:
            if command.name in TYPED_ARGUMENTS:
                letter, choices = TYPED_ARGUMENTS[command.name]
                for line in choices:
                    self._try(user, caller, command, letter, line)
            elif command.name in FOR_ANY_TYPE:
                self._try(user, caller, command, rng.choice("HSZLXP"), FOR_ANY_TYPE[command.name])
            else:
                assert command.group == "scripts" or not command.keys.find, command.name

    def _try(self, user: RespClient, caller: Caller, command: Command, letter: str, line: str):
        rng, keyspace = self._rng, self._keyspace
        may = partial(self._model.may, keyspace=keyspace)
        every = self.keys[letter]
        own = [key for key in every if may("read", key=key) or may("write", key=key)]
        keys = [
            rng.choice(rng.choice((every, own or every))) for _ in range(line.split().count("K"))
        ]
        fill = iter(keys)
        words = [next(fill) if x == "K" else x.encode() for x in (command.name, *line.split())]
        route = rng.choice(("redis", "grpc", "script"))
        if route == "grpc":
            request = pb.CommandsRequest(keyspace=keyspace, commands=[pb.Command(arguments=words)])
            response = caller.call(KV + "Commands", request).parsed(pb.CommandsResponse)
            shown, code = response.SerializeToString(), response.replies[0].error.code
            shown += str(response).encode()  # This shows numbers in decimal digits.
        else:
            # A script that does not declare its keys is checked only when it calls the command.
            declared = rng.choice(([], keys))
            name = "EVAL" if "write" in command.roles else "EVAL_RO"
            script = [name, CALL, len(declared), *declared] if route == "script" else []
            reply = user(*script, *words)
            shown, code = repr(reply).encode(), getattr(reply, "code", "")
        story = route, words, self._model.rights, shown
        leaks = self._world.leaks(self._model, shown)
        assert not [each for each in leaks if each not in b" ".join(keys)], story
        assert b"765432" not in shown or any(may("read", key=key) for key in keys), story
        needs = [(role, key) for at, key in enumerate(keys) for role in command.key_roles[at > 0]]
        if not all(any(may(x, key=key) for x in sufficient(command, role)) for role, key in needs):
            assert code == "NOPERM", story
        elif self._model.has_all_of(keyspace):
            assert code != "NOPERM", story
        self.allowed += not code


def check_typed_keys(cluster: Cluster, world: World, model: Model, rng: random.Random) -> int:
    """Send the commands of the data types as the user. Return how many of them have succeeded."""
    keyspace = rng.choice([space for _, space, _ in model.rights if space] or KEYSPACES)
    typed, redis = TypedUser(world, model, rng, keyspace), RedisUser(cluster, world, model, rng)
    with redis.connect("root", keyspace) as root:
        typed.create_keys(root)
    keys = [key for each in typed.keys.values() for key in each]
    protected = {(keyspace, key) for key in keys if not model.may("write", keyspace, key)}

    def protected_records() -> dict[Any, Any]:
        every = world.records().items()
        return {name: data for name, data in every if (name[0], name[1] or name[2]) in protected}

    before = protected_records()
    with redis.connect("user", keyspace) as user, Caller(cluster, "user") as caller:
        typed.try_everything(user, caller)
        for key in keys:  # The calls for values and entries must not return the members.
            for path, request in (
                ("Get", pb.GetRequest(keyspace=keyspace, key=key, explain=True)),
                ("List", pb.ListRequest(keyspace=keyspace, collection=key, what=pb.LIST_ITEMS)),
            ):
                assert b"\0kvnode." not in b"".join(caller.call(KV + path, request).messages)
        member = SavedVersion(int(time.time() * 1_000) << 16, bytes(16), 0, False, b"forged")
        entry = pb.ListEntry(collection=keys[0], key=MEMBER_MARK + b"hf", value=packed([member]))
        reply = caller.call(KV + "Restore", pb.RestoreRequest(keyspace=keyspace, entries=[entry]))
        assert (reply.code == DENIED) is not model.may("write", keyspace), (reply, model.rights)
    assert protected_records() == before, model.rights
    return typed.allowed


def flattened(reply: Any) -> Iterator[bytes]:
    """Yield all text in a Redis reply."""
    if isinstance(reply, Error):
        yield reply.text.encode()
    elif isinstance(reply, bytes):
        yield reply
    elif isinstance(reply, list):
        for each in reply:
            yield from flattened(each)


def check_redis(cluster: Cluster, world: World, model: Model, rng: random.Random) -> int:
    """Send every Redis command as the user. Return the number of records that have changed."""
    records, settings = world.records(), world.settings(model)
    user = RedisUser(cluster, world, model, rng)
    user.try_everything()
    after, items = world.records(), {item[:3]: item for item in world.items}
    changed = [name for name in {*records, *after} if records.get(name) != after.get(name)]
    for name in changed:
        keyspace, collection, key = name
        if name in user.read and contents(after[name]) == contents(records[name]):
            continue  # A conditional read may store the same value again.
        if name in items:
            assert model.writes(items[name]), (name, model.rights)
        else:  # A large value was copied, and its copy has new parts.
            assert not collection and is_part_key(key), (name, model.rights)
            assert any(model.writes(each) for each in world.items if each.keyspace == keyspace)
    assert world.settings(model) == settings, model.rights
    world.store([items[name] for name in changed if name in items])
    return len(changed)


def grant_random_rights(db: Any, rng: random.Random, *also: tuple[str, str, bytes]) -> Model:
    model = Model(sorted({*random_rights(rng), *also}))
    rights = [Right(role, space or None, prefix) for role, space, prefix in model.rights]
    db.alter_user("user", rights=rights)
    wait_for_topology(db)
    return model


def test_random_users_see_and_change_nothing_beyond_their_rights(secured):
    rng = random.Random(seeds.derive(seeds.run_seed(), "rights"))
    with secured.client(timeout=30) as db:
        db.create_keyspace("other", feed=600)
        db.alter_keyspace("default", feed=600)
        db.create_user("root", password=PASSWORD, rights=["admin"])
        db.create_user("user", password=PASSWORD)
        wait_for_topology(db)
        with Caller(secured, "root") as root:
            world, changes = World(root), 0
            for keyspace in KEYSPACES:  # These surround the other keys, so that pages end at them.
                filler = [b"z:" + world.marker(keyspace, b"z:") for _ in range(500)]
                db.keyspace(keyspace).put_many(dict.fromkeys(filler, b""))
            for _ in range(scaled(4, soak=100)):
                model = grant_random_rights(db, rng)
                records, settings = world.records(), world.settings(model)

                requests = Requests(world, model, rng, "user")
                with Caller(secured, "user", rng.choice(secured.ids)) as caller:
                    try_everything(world, model, caller, requests)

                after = world.records()
                for name in (item[:3] for item in requests.read):
                    if contents(after[name]) == contents(records[name]):
                        after[name] = records[name]
                changed = [
                    item for item in world.items if after.pop(item[:3]) != records.pop(item[:3])
                ]
                assert after == records
                assert [item for item in changed if not model.writes(item)] == [], model.rights
                assert world.settings(model) == settings, model.rights
                world.store(changed)
                changes += len(changed)
            # These come last, because they may leave parts that the node removes later.
            for _ in range(scaled(1, soak=100)):
                changes += check_redis(secured, world, grant_random_rights(db, rng), rng)
            # The first of these users may write some keys, and probably not read them.
            mixed = [("write", space, b"a:") for space in KEYSPACES]
            mixed += [("read", space, prefix) for space in KEYSPACES for prefix in (b"a:b:", b"c:")]
            for also in (mixed, *[()] * scaled(0, soak=100)):
                model = grant_random_rights(db, rng, *also)
                assert check_typed_keys(secured, world, model, rng) or not also
    assert world.returned and changes, "no user read or wrote anything, so nothing was tested"
