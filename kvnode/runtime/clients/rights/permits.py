"""Checks which keys a caller may read and write, as part of input validation.

Invariants:
- No operation starts unless its caller is permitted to run it.
- A deleted user gets an error and is then disconnected, and must authenticate again.

An operation on a part of a large value passes here if the user has the role for any key of the
keyspace. kvnode.runtime.clients.part_guard completes the check before the operation begins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from kvnode.core.keys import decode_key, is_part
from kvnode.core.messages.events import (
    ClientDigest,
    ClientGet,
    ClientWrite,
    DigestResult,
    ErrorCode,
    Failure,
)
from kvnode.core.messages.scans import ClientList, ScanDetail
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.rights import Role, User
from kvnode.core.ring.topology import Topology
from kvnode.core.writes.conditional import Conditional
from kvnode.runtime.access.principals import CALLER, Principal, denial, login_failed
from kvnode.runtime.clients.requests import ScanRequest
from kvnode.runtime.clients.scans import build_scan
from kvnode.runtime.clients.validation import InvalidOperation, Op, Validator, rejection
from kvproto.formats.conditional import Action
from kvproto.formats.reasons import Reason

_FLUSH_S = 0.5


class AuthorizingValidator(Validator):
    """Validates input, and checks that the caller is permitted to send it."""

    _for_clients: tuple[Topology, Topology] | None = None
    """Caches the current topology together with its copy for clients."""

    @property
    def topology(self) -> Topology:
        """The current topology as clients see it, without the users."""
        known = self._topology()
        if self._for_clients is None or self._for_clients[0] is not known:
            self._for_clients = known, replace(known, users=())
        return self._for_clients[1]

    def authorize(self, ops: list[Op], failures: list[Failure]) -> list[Op]:
        """Return the operations that the caller may run, and add a failure for each other one."""
        caller = CALLER.get()
        if caller.node or caller.is_unrestricted:
            return ops  # A forwarding node has already checked its own callers.
        user = caller.find()
        if user is None:
            _disconnect(caller)
        elif user.may(Role.READ) and user.may(Role.WRITE):
            return ops
        allowed = []
        for op in ops:
            if refusal := _refusal(user, op):
                failures.append(rejection(op, refusal.code, str(refusal)))
            else:
                allowed.append(op)
        return allowed

    def authorize_digests(
        self, reads: list[ClientDigest], results: list[DigestResult]
    ) -> list[ClientDigest]:
        """Return the digest reads that the caller may run, and add an empty result for the rest."""
        caller = CALLER.get()
        if caller.node or caller.is_unrestricted:
            return reads
        user, allowed = caller.find(), []
        for read in reads:
            key = b"" if is_part(read.key) else decode_key(read.key).partition_part
            if user is not None and user.may(Role.READ, read.keyspace.name, key):
                allowed.append(read)
            else:
                results.append(DigestResult(read.id, 0))
        return allowed


def _disconnect(caller: Principal) -> None:
    """Disconnect a deleted user, after a delay that lets the error reach the client."""
    asyncio.get_running_loop().call_later(_FLUSH_S, caller.hang_up)


def _refusal(user: User | None, op: ClientGet | ClientWrite) -> InvalidOperation | None:
    """Return the error if the user may not run the operation, else None."""
    if user is None:
        return _user_removed()
    keyspace, key = op.keyspace.name, decode_key(op.key).partition_part
    roles = _roles_for(op)
    for role in roles:
        if not is_part(op.key):
            is_allowed = user.may(role, keyspace, key)
        elif len(roles) > 1:
            # Increments never write parts of large values, so require keyspace-wide rights.
            is_allowed = user.may(role, keyspace)
        else:
            is_allowed = user.may_somewhere(role, keyspace)
        if not is_allowed:
            return denied(user, role, keyspace)
    return None


def _roles_for(op: ClientGet | ClientWrite) -> tuple[Role, ...]:
    """Return the roles that an operation needs for its key."""
    if isinstance(op, ClientGet):
        return (Role.READ,)
    operation = op.operation
    if type(operation) is Conditional and operation.request.action is Action.READ:
        return (Role.READ,)
    # An increment returns the counter's value, and a failed condition the key's.
    return (Role.WRITE, Role.READ) if operation.reveals_value else (Role.WRITE,)


def limited_user() -> User | None:
    """Return the calling user, unless the caller may read and write everything."""
    caller = CALLER.get()
    if caller.is_unrestricted or (user := caller.find()) is None:
        return None  # A node, or a removed user whose operations have already been refused.
    return None if user.may(Role.READ) and user.may(Role.WRITE) else user


def scan_for_caller(
    validator: Validator, op_id: int, request: ScanRequest, timeout_ms: int
) -> ClientList:
    """Return the core's scan request, if the caller may read every key that it could return.

    Raises:
        InvalidOperation: The request is invalid or not permitted.
    """
    # Only this kind of scan returns the parts of large values.
    whole = request.what is ScanDetail.RECORDS
    prefix = request.collection or (b"" if whole else request.prefix)
    require(Role.READ, request.keyspace or DEFAULT_KEYSPACE, prefix)
    return build_scan(validator, op_id, request, validator.deadline(timeout_ms))


def denied(user: User, role: Role, keyspace: str) -> InvalidOperation:
    """Return the permission error for a role in a keyspace, or in all if `keyspace` is empty."""
    if role is Role.ADMIN:
        action = f"administer keyspace {keyspace}" if keyspace else "administer the cluster"
    else:
        action = f"{role} this data in keyspace {keyspace}" if keyspace else f"{role} all keyspaces"
    return InvalidOperation(denial(user, action), ErrorCode.PERMISSION_DENIED)


def require(role: Role, keyspace: str = "", prefix: bytes = b"") -> None:
    """Check that the caller has a role for all keys with a prefix.

    An empty `keyspace` means all keyspaces.

    Raises:
        InvalidOperation: The caller lacks the role.
    """
    if not (user := _caller()).may(role, keyspace, prefix):
        raise denied(user, role, keyspace)


def require_somewhere(roles: Sequence[Role], action: str) -> None:
    """Check that the caller has one of the roles in any keyspace.

    Args:
        roles: Each of these is enough.
        action: What the caller wants to do, for the error message.

    Raises:
        InvalidOperation: The caller has none of the roles.
    """
    user = _caller()
    if not any(map(user.may_somewhere, roles)):
        text = denial(user, f"{action}: that needs the right to {' or '.join(roles)}")
        raise InvalidOperation(text, ErrorCode.PERMISSION_DENIED)


def _caller() -> User:
    """Return the calling user.

    Raises:
        InvalidOperation: The caller is a node or a deleted user.
    """
    caller = CALLER.get()
    if (user := caller.find()) is not None:
        return user
    if caller.node:
        text = f"node {caller.node} may not do this: it needs a user's certificate or password"
        raise InvalidOperation(text, ErrorCode.PERMISSION_DENIED)
    raise _user_removed()


def _user_removed() -> InvalidOperation:
    text = login_failed(CALLER.get().name, "the user was removed after this connection was opened")
    return InvalidOperation(text, ErrorCode.UNAUTHENTICATED, reason=Reason.LOGIN_FAILED)
