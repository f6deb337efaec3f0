"""Decides before a whole's first write whether there is space for it (kvnode.core.replica.space).

Invariant: once a command, a transaction or a script has written, it is not refused for space.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from kvnode.core.messages.events import ErrorCode
from kvnode.core.replica.space import Disk
from kvnode.core.ring.rights import Role
from kvnode.redis.execution.rights import key_uses
from kvnode.redis.execution.table import Command
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.disk_claims import size_of
from kvnode.redis.state.session import Host, Session, Whole
from kvnode.redis.values.leases import Name
from kvproto.formats.token import partition_of, token

FREEING: Final = frozenset((
    "BLMPOP", "BLPOP", "BRPOP", "BZMPOP", "BZPOPMAX", "BZPOPMIN", "DEL", "EXPIRE", "EXPIREAT",
    "GETDEL", "GETEX", "HDEL", "LMPOP", "LPOP", "LREM", "LTRIM", "PERSIST", "PEXPIRE", "PEXPIREAT",
    "RPOP", "SPOP", "SREM", "UNLINK", "XDEL", "XTRIM", "ZMPOP", "ZPOPMAX", "ZPOPMIN", "ZREM",
    "ZREMRANGEBYLEX", "ZREMRANGEBYRANK", "ZREMRANGEBYSCORE",
))  # fmt: skip
"""The writing commands that add no data, apart from a little bookkeeping."""
_ONE_WRITE: Final = frozenset((
    "APPEND", "DECR", "DECRBY", "GETSET", "INCR", "INCRBY", "INCRBYFLOAT", "LSET", "MSETNX", "SET",
    "SETNX", "SETRANGE",
))  # fmt: skip
"""The commands that take effect by one write, which the store serves if it enlarges nothing."""
_TOO_LARGE: Final = (
    "too many replicas of the key lack the disk space for this command and the others that are "
    "running: write less at a time, add space, or set min_free_bytes below a quarter of the disk"
)


def adds_data(command: Command) -> bool:
    """Return whether a command can add data."""
    return Role.WRITE in command.roles and command.name not in FREEING


def admit_command(session: Session, command: Command, arguments: list[bytes]) -> None:
    """Decide for a command that is a whole by itself. A script decides at its first write.

    Raises:
        CommandError: The command adds data, and there is no space.
    """
    if not adds_data(command):
        return
    claim(session, size_of(arguments))
    if command.group == "scripts":
        return
    names = written_keys(session, command, arguments)
    if command.name in _ONE_WRITE:
        admit_value(session, names, max(map(len, arguments)))
    else:
        admit(session, names)


def admit_value(session: Session, names: Iterable[Name], size: int) -> None:
    """Decide for the write of one string. The parts of a large value always add data."""
    if size > session.host.limits.value_bytes:
        admit(session, names)
    else:
        admit_one_write(session, names)


def claim(session: Session, size: int) -> None:
    """Count bytes that the running whole is going to write, until it ends."""
    if (whole := session.whole) is not None:
        whole.claimed += size
        session.host.disk_claims.running += size


def release(host: Host, whole: Whole | None) -> None:
    """Give up the claims of a whole that has ended."""
    if whole is not None and whole.claimed:
        host.disk_claims.release(whole.claimed, is_written=not whole.is_refused)


def admit_result(session: Session, key: bytes, members: Sequence[bytes]) -> None:
    """Decide again for a command that has read the members with which it will replace a key.

    Raises:
        CommandError: There is no space for them, and the whole has not written yet.
    """
    claim(session, size_of(members))
    whole, host = session.whole, session.host
    if whole is not None and not whole.is_decided and host.disk_claims.too_small(host.node):
        admit(session, [Name(session.keyspace, key)])


def admit(session: Session, names: Iterable[Name], least: Disk = Disk.FULL) -> None:
    """Raise CommandError if one of these keys has no space. `least` is as in `Space.why_full`."""
    why = _why_full(session, names, least)
    if session.whole is not None:
        session.whole.is_refused = bool(why)
    if why:
        raise CommandError(why, "OOM", ErrorCode.STORAGE_FULL)


def admit_one_write(session: Session, names: Iterable[Name]) -> None:
    """Leave the decision to the store if there is no space, as for a put."""
    if (whole := session.whole) is not None and _why_full(session, names, Disk.FULL):
        whole.moment = whole.moment._replace(is_admitted=False)


def written_keys(session: Session, command: Command, arguments: list[bytes]) -> Iterator[Name]:
    """Return the keys that a command may write."""
    for keyspace, keys, roles in key_uses(session, command, arguments):
        if Role.WRITE in roles:
            yield from (Name(keyspace, key) for key in keys)


def _why_full(session: Session, names: Iterable[Name], least: Disk) -> str:
    node = session.host.node
    too_small = session.host.disk_claims.too_small(node)
    if not (node.space.reports or too_small):
        return ""
    topology, partitions = node.topology, dict[str, set[int]]()
    for name in names:
        partition = partition_of(token(*name), topology.partition_bits)
        partitions.setdefault(name.keyspace, set()).add(partition)
    for label, used in partitions.items():
        scope = replace(session, keyspace=label).scope()
        if (keyspace := topology.keyspace(label)) is None:
            continue
        if why := node.space.why_full(keyspace, sorted(used), scope, least):
            return why
        if too_small and node.space.why_full(keyspace, sorted(used), scope, least, too_small):
            return _TOO_LARGE
    return ""
