"""Users and their permissions, and their conversion to and from protobuf messages.

A password is sent only over TLS, to one node, which stores a slow hash of it. See
docs/operate/security.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args

from kvclient._calls import validation
from kvclient._calls.validation import Key
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient._transport.topology_change import call_any_node
from kvclient.errors import InvalidRequest, KVError
from kvproto import kv_pb2 as pb
from kvproto.transport.status import Code, StreamEnded

Role: TypeAlias = Literal["read", "write", "admin"]


@dataclass(frozen=True, slots=True)
class Right:
    """A permission: a role, optionally limited to a keyspace and a key prefix.

    Attributes:
        role: `read`, `write` or `admin`. An admin may change the cluster or the keyspace, and also
            read and write there.
        keyspace: The keyspace to which it applies. None means all, including future ones.
        prefix: It applies only to keys and collection names that begin with this. It is not a
            pattern, so a `*` stands for itself.
    """

    role: Role
    keyspace: str | None = None
    prefix: Key = b""


@dataclass(frozen=True, slots=True)
class User:
    """A user of the cluster.

    Attributes:
        name: The user's name.
        rights: The user's permissions.
        has_password: Whether the user can authenticate with a password.
    """

    name: str
    rights: tuple[Right, ...]
    has_password: bool


Rights: TypeAlias = Iterable[Right | Role]


def user_settings(name: str, password: str | None, rights: Rights | None) -> pb.UserSettings:
    if not isinstance(name, str):
        raise TypeError(f"a user's name must be a str, got {type(name).__name__}")
    messages = [_right(each) for each in rights or ()]
    return pb.UserSettings(name=name, password=password, rights=messages, judges=rights is not None)


def _right(given: Right | Role) -> pb.Right:
    right = Right(given) if isinstance(given, str) else given
    if not isinstance(right, Right):
        raise TypeError(f"a right must be a Right or a str, got {type(given).__name__}")
    if right.role not in get_args(Role):
        raise InvalidRequest(f"role must be read, write or admin, got {right.role!r}")
    prefix = validation.prefix_bytes(right.prefix)
    return pb.Right(role=right.role, keyspace=right.keyspace or "", prefix=prefix)


async def fetch_users(cluster: ClusterConnection, timeout_s: float) -> list[User]:
    async def attempt(address: str, left_s: float) -> pb.Users | KVError:
        request = pb.ListUsersRequest()
        try:
            return await cluster.unary.call(address, "ListUsers", request, pb.Users, left_s)
        except StreamEnded as ended:
            if ended.status.code is Code.INVALID_ARGUMENT:
                return InvalidRequest(ended.status.details)
            raise

    answer = await call_any_node(cluster, attempt, timeout_s)
    if isinstance(answer, KVError):
        raise answer
    return [_user(each) for each in answer.users]


def _user(message: pb.User) -> User:
    rights = (Right(one.role, one.keyspace or None, one.prefix) for one in message.rights)  # type: ignore[arg-type]
    return User(message.name, tuple(rights), message.has_password)
