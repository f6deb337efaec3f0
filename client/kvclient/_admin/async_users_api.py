"""Client methods that list, create, alter and remove users."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from kvclient._admin.confirmations import ChangeResult, make_and_confirm
from kvclient._admin.users import Rights, User, fetch_users, user_settings
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.call_hook import CallKind
from kvproto import kv_pb2 as pb


class AsyncUsersApi:
    """The methods of AsyncClient that manage users."""

    _connection: AsyncConnection

    async def users(self, *, timeout: float | None = None) -> list[User]:
        """List the cluster's users.

        Args:
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The users, sorted by name.

        Raises:
            PermissionDenied: The caller is not an administrator.
            KVError: Any other failure.
        """
        return await self._connection.call(fetch_users, timeout, name="users")

    async def create_user(
        self,
        name: str,
        *,
        password: str | None = None,
        rights: Rights = (),
        timeout: float | None = None,
    ) -> ChangeResult:
        """Create a user, who can authenticate with a certificate or with the password.

        Args:
            name: The user's name.
            password: The password. Without one, the user needs a certificate.
            rights: The user's permissions. A role name such as "read" applies to all keyspaces.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The change's epoch, and the nodes that have not confirmed it.

        Raises:
            InvalidRequest: An argument is invalid, or the user already exists.
            PermissionDenied: The user lacks the `admin` right.
            Unavailable: A majority of the nodes could not be reached. Nothing was changed.
            Uncertain: The change may or may not have been made.
        """
        return await self._change(
            pb.Change(create_user=user_settings(name, password, rights)), timeout
        )

    async def alter_user(
        self,
        name: str,
        *,
        password: str | None = None,
        rights: Rights | None = None,
        timeout: float | None = None,
    ) -> ChangeResult:
        """Change a user's password or permissions.

        Args:
            name: The user's name.
            password: The new password. "" removes the password, and None keeps it.
            rights: Replaces all of the user's permissions. None keeps them.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The change's epoch, and the nodes that have not confirmed it.

        Raises:
            InvalidRequest: An argument is invalid, or the user does not exist.
            PermissionDenied: The user lacks the `admin` right.
            Unavailable: A majority of the nodes could not be reached. Nothing was changed.
            Uncertain: The change may or may not have been made.
        """
        return await self._change(
            pb.Change(alter_user=user_settings(name, password, rights)), timeout
        )

    async def remove_user(self, name: str, *, timeout: float | None = None) -> ChangeResult:
        """Delete a user. Requests on the user's open connections are refused too.

        Args:
            name: The user's name.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The change's epoch, and the nodes that have not confirmed it.

        Raises:
            InvalidRequest: The user does not exist or cannot be removed.
            PermissionDenied: The user lacks the `admin` right.
            Unavailable: A majority of the nodes could not be reached. Nothing was changed.
            Uncertain: The change may or may not have been made.
        """
        return await self._change(pb.Change(remove_user=name), timeout)

    async def _change(self, wanted: pb.Change, timeout: float | None) -> ChangeResult:
        return await self._connection.call(
            lambda cluster, left_s: make_and_confirm(cluster, (wanted,), left_s),
            timeout,
            name="change",
            kind=CallKind.CHANGE,
        )
