"""The commands on strings. A Redis string is the value of an ordinary key."""

from __future__ import annotations

from kvnode.core.writes.put import Put
from kvnode.runtime.clients.requests import Read, Write
from kvnode.runtime.redis.replies import OK, Reply
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.steps import Steps, execute
from kvnode.runtime.redis.table import ONE_KEY, READS, WRITES, Availability, Order, command


@command("GET", 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ)
def get(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a key's value."""
    found = yield from execute(Read(session.keyspace, arguments[1]))
    value: bytes | None = found.value
    return value


@command("SET", 3, keys=ONE_KEY, roles=WRITES, order=Order.WRITE, availability=Availability.WRITE)
def set_(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's value."""
    yield from execute(Write(session.keyspace, arguments[1], Put(arguments[2])))
    return OK
