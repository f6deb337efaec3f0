"""The calls of both clients about a cluster's users: who there is, and what they may do.

Laws: a password is sent by TLS alone, to one node, which keeps its slow hash.
Tests: tests/unit/client/admin/test_users.py, tests/cluster/test_users.py.
Source: docs/security.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args

from kvclient._calls import validation
from kvclient._calls.validation import Key
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient._transport.topology_change import PAUSES_S, SILENT_S, places
from kvclient._transport.unary import first_answer
from kvclient.errors import InvalidRequest, KVError
from kvproto import kv_pb2 as pb
from kvproto.status import Code, StreamEnded

Role: TypeAlias = Literal["read", "write", "admin"]


@dataclass(frozen=True, slots=True)
class Right:
    """One thing that a user may do, and where.

    Attributes:
        role: `admin` changes the cluster or a keyspace, and may read and write there.
        keyspace: None: in all, also in those to come.
        prefix: how keys begin, and the names of collections.
    """

    role: Role
    keyspace: str | None = None
    prefix: Key = b""


@dataclass(frozen=True, slots=True)
class User:
    """Somebody who may use the cluster."""

    name: str
    rights: tuple[Right, ...]
    has_password: bool


Rights: TypeAlias = Iterable[Right | Role]


def user_settings(name: str, password: str | None, rights: Rights | None) -> pb.UserSettings:
    if not isinstance(name, str):
        raise TypeError(f"a user's name must be a str, got {type(name).__name__}")
    told = [_right(each) for each in rights or ()]
    return pb.UserSettings(name=name, password=password, rights=told, judges=rights is not None)


def _right(given: Right | Role) -> pb.Right:
    right = Right(given) if isinstance(given, str) else given
    if not isinstance(right, Right):
        raise TypeError(f"a right must be a Right or a str, got {type(given).__name__}")
    if right.role not in get_args(Role):
        raise InvalidRequest(f"a role is read, write or admin, not {right.role!r}")
    prefix = validation.key_bytes(right.prefix) if right.prefix else b""
    return pb.Right(role=right.role, keyspace=right.keyspace or "", prefix=prefix)


async def fetch_users(cluster: ClusterConnection, timeout_s: float) -> list[User]:
    async def question(address: str, left_s: float) -> pb.Users | KVError:
        asked = pb.ListUsersRequest()
        try:
            return await cluster.asker.ask(address, "ListUsers", asked, pb.Users, left_s)
        except StreamEnded as ended:
            if ended.status.code is Code.INVALID_ARGUMENT:
                return InvalidRequest(ended.status.details)
            raise

    answer = await first_answer(
        places(cluster), question, timeout_s, stagger_s=SILENT_S, pauses_s=PAUSES_S
    )
    if isinstance(answer, KVError):
        raise answer
    return [_user(each) for each in answer.users]


def _user(told: pb.User) -> User:
    rights = (Right(one.role, one.keyspace or None, one.prefix) for one in told.rights)  # type: ignore[arg-type]
    return User(told.name, tuple(rights), told.has_password)
