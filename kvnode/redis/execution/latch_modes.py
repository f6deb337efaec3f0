"""Decides which commands may use a key at the same time.

The same latch modes order the commands of all connections, and those of one pipeline
(kvnode.redis.execution.dispatch). Nodes compare names and modes, so their numbers must not change
between releases.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache

import mmh3

from kvnode.core.requests.latches.requester import pin_of
from kvnode.core.requests.latches.table import EXCLUSIVE, READING, Modes
from kvnode.redis.execution.table import READS, Command, Order
from kvnode.redis.state.session import Session
from kvproto.formats.token import partition_of, token

LATCHED_MEMBERS_MAX = 128
"""A command that writes more members than this latches its whole key."""
_WHOLE_KEYS = Order.READ, Order.WRITE, Order.ALONE  # Access to enum members is slow.
_AT_HOME, _ADD, _PUT = (Order.PUSH, Order.POP), Order.ADD, Order.PUT


def modes_of_call(
    session: Session, command: Command, order: Order, arguments: list[bytes], keys: Sequence[bytes]
) -> Modes:
    """Return the latches of a command."""
    if order in _WHOLE_KEYS or not keys:
        return modes_of_keys(session.keyspace, keys, is_read_only=command.roles == READS)
    if order in _AT_HOME:
        return {token(session.keyspace, key): _mode(command.name) for key in keys}
    name, node = token(session.keyspace, keys[0]), session.host.node.replica.number
    if order is _ADD:
        return {name: _mode("add", node)}
    if order is _PUT:
        return {name: _mode("put", node) if _is_replica(session, name) else EXCLUSIVE}
    assert command.members is not None
    which = command.members
    members = arguments[which] if isinstance(which, slice) else which(arguments)
    if len(members) > LATCHED_MEMBERS_MAX:
        return {name: EXCLUSIVE}
    # A member's latch differs from its key's only in the low bits, so it has the same replicas.
    own = {name ^ mmh3.hash(member, signed=False): EXCLUSIVE for member in members}
    return {name: _mode(command.name)} | own


def modes_of_keys(keyspace: str, keys: Iterable[bytes], *, is_read_only: bool) -> Modes:
    """Return the latches for reading whole keys, or for any other use of them."""
    mode = READING if is_read_only else EXCLUSIVE
    return {token(keyspace, key): mode for key in keys}


def pins_of_keys(keyspace: str, keys: Iterable[bytes]) -> Modes:
    """Return the latches that exclude only the eviction of these keys."""
    return {pin_of(token(keyspace, key)): READING for key in keys}


@cache
def _mode(kind: str, node: int = 0) -> int:
    """Return the mode that commands of one kind share, on all nodes or on only one."""
    return node << 32 | mmh3.hash(kind, signed=False)


def _is_replica(session: Session, name: int) -> bool:
    """Return whether this node coordinates a key's puts itself, so they cannot become siblings."""
    node = session.host.node.replica
    topology = node.topology
    keyspace = topology.keyspace(session.keyspace)
    partition = partition_of(name, topology.partition_bits)
    return keyspace is not None and node.number in topology.current_replicas(partition, keyspace.n)
