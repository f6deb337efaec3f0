"""Client methods that list, create, alter and remove users."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from kvclient._admin.users import Rights, User, fetch_users, user_settings
from kvclient._calls.async_connection import AsyncConnection
from kvclient._transport.topology_change import make
from kvproto import kv_pb2 as pb


class AsyncUsersApi:
    """The calls of AsyncClient about users."""

    _connection: AsyncConnection

    async def users(self, *, timeout: float | None = None) -> list[User]:
        """Return all users, by name. Raises: PermissionDenied, but for administrators."""
        return await self._connection.call(fetch_users, timeout)

    async def create_user(
        self,
        name: str,
        *,
        password: str | None = None,
        rights: Rights = (),
        timeout: float | None = None,
    ) -> None:
        """Make a user, who is known by a certificate and, if there is one, by a password.

        Raises: InvalidRequest, also if there is one of that name; PermissionDenied; Unavailable;
        Uncertain.
        """
        await self._change(pb.Change(create_user=user_settings(name, password, rights)), timeout)

    async def alter_user(
        self,
        name: str,
        *,
        password: str | None = None,
        rights: Rights | None = None,
        timeout: float | None = None,
    ) -> None:
        """Give a user another password ("" takes it away), or other rights in place of all."""
        await self._change(pb.Change(alter_user=user_settings(name, password, rights)), timeout)

    async def remove_user(self, name: str, *, timeout: float | None = None) -> None:
        """Have nobody of that name any more: also connections that stand are refused."""
        await self._change(pb.Change(remove_user=name), timeout)

    async def _change(self, wanted: pb.Change, timeout: float | None) -> None:
        await self._connection.call(
            lambda cluster, left_s: make(cluster, (wanted,), left_s), timeout
        )
