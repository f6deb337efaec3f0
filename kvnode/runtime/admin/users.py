"""The calls of `kvnode.v1.Cluster` for users, and the permission checks for topology changes.

Invariants:
- A password leaves this node only as a slow hash.
- Only administrators can list users, and the list never includes password hashes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import grpc

from kvnode.core.node import Node
from kvnode.core.ring.rights import Role, users_by_name
from kvnode.runtime.access.gate import PASSWORD_CHARS_MAX, Gate
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.clients.rights.permits import require, require_somewhere
from kvnode.runtime.grpc_wire import UnaryMethod, parsed
from kvnode.runtime.topology_codec import encode_user
from kvproto import kv_pb2

Context = Any  # grpc.aio.ServicerContext, whose stubs do not allow raw bytes

_OF_USERS = ("create_user", "alter_user", "remove_user")
_NO_TLS = "authentication requires TLS, which this cluster does not use: run `kvnode certs`"


class UserCalls:
    """Lists users, and hashes the passwords in topology changes."""

    def __init__(self, node: Node, gate: Gate | None) -> None:
        self._node = node
        self._gate = gate

    def unary(self) -> dict[str, UnaryMethod]:
        """Return the handlers by method name."""
        return {"ListUsers": self._list}

    async def _list(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.ListUsersRequest, data, context)
        if self._gate is None:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, _NO_TLS)
        answer = kv_pb2.Users()
        for _, user in sorted(users_by_name(self._node.topology.users).items()):
            message = encode_user(user)
            message.has_password, message.password = bool(user.password), ""
            answer.users.append(message)
        return answer.SerializeToString()

    async def hide_passwords(self, request: kv_pb2.ChangeTopologyRequest) -> None:
        """Replace the passwords in a request by their hashes.

        Raises:
            ValueError: The cluster has no TLS, or a password is too long.
        """
        for change in request.changes:
            what = change.WhichOneof("what")
            if what not in _OF_USERS:
                continue
            if self._gate is None:
                raise ValueError(_NO_TLS)
            if what == "remove_user" or not (its := getattr(change, what)).password:
                continue
            if len(its.password) > PASSWORD_CHARS_MAX:
                raise ValueError(f"a password must have at most {PASSWORD_CHARS_MAX:,} characters")
            its.password = await self._gate.passwords.hash(its.password)


def require_right(changes: Sequence[kv_pb2.Change]) -> None:
    """Check that the caller may make or plan changes, before anything else is done with them.

    A keyspace's administrator may alter or drop it. Everything else, including changes that this
    version does not know, needs an administrator of the cluster.

    Raises:
        InvalidOperation: The caller lacks a permission.
    """
    if not changes:
        require_somewhere((Role.READ, Role.WRITE), "see the state of transfers")
    for change in changes:
        match change.WhichOneof("what"):
            case "alter_keyspace":
                require(Role.ADMIN, change.alter_keyspace.name)
            case "set_isolation":
                require(Role.ADMIN, change.set_isolation.name)
            case "set_feed":
                require(Role.ADMIN, change.set_feed.name)
            case "set_regions":
                require(Role.ADMIN, change.set_regions.name)
            case "set_limit":
                require(Role.ADMIN, change.set_limit.name)
            case "drop_keyspace":
                require(Role.ADMIN, change.drop_keyspace)
            case _:
                require(Role.ADMIN)


def is_own_password(changes: Sequence[kv_pb2.Change]) -> bool:
    """Return whether a request only changes the caller's own password, which needs no permission.

    Only a single change is allowed, because every password in a request costs a slow hash.
    """
    if len(changes) != 1 or changes[0].WhichOneof("what") != "alter_user":
        return False
    return changes[0].alter_user.name == CALLER.get().name and not changes[0].alter_user.judges
