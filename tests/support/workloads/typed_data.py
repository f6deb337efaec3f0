"""Keys of all data types, for tests that move them: by backup, export or rebalancing."""

from __future__ import annotations

from typing import Any

IN_2100_MS = 4_102_444_800_000
AWKWARD = [b"", b"\xff\0", b"007", b"=1+1", b"a,b\n", b"\0kvnode.parts\0" + bytes(48)]
"""Members that a table or a careless reader would change. The last looks like a large value."""
_READS = {
    "hash": lambda key: ("HGETALL", key),
    "set": lambda key: ("SMEMBERS", key),
    "sorted_set": lambda key: ("ZRANGE", key, 0, -1, "WITHSCORES"),
    "list": lambda key: ("LRANGE", key, 0, -1),
    "stream": lambda key: ("XRANGE", key, "-", "+"),
    "hyperloglog": lambda key: ("PFCOUNT", key),
}


def history(size: int = 20) -> list[tuple[Any, ...]]:
    """Return commands that leave keys of all types, and deleted members that must not return."""
    members = [*AWKWARD, *(b"m%d" % at for at in range(size))]
    scores = ["-inf", "inf", "0.1", "-0.30000000000000004", "1e300", *range(len(members) - 5)]
    return [
        ("HSET", "hash", *(word for member in members for word in (member, member[::-1]))),
        ("HSET", "hash", "manifest", AWKWARD[-1]),
        ("HINCRBY", "hash", "visits", 41),
        ("HDEL", "hash", "m1"),
        ("PEXPIREAT", "hash", IN_2100_MS),
        ("SADD", b"set\xff", *members),
        ("PERSIST", b"set\xff"),
        ("ZADD", "ranking", *(word for pair in zip(scores, members, strict=True) for word in pair)),
        ("ZADD", "ranking", -5, "m2"),
        ("RPUSH", "queue", *members, "m0"),
        ("LPUSH", "queue", "second", "first", "taken"),
        ("LPOP", "queue"),
        *(("XADD", "log", f"5-{at}", "b", one, "a", at) for at, one in enumerate(members[:9])),
        ("PFADD", "visitors", *members),
        ("SADD", "again", "old"),
        ("DEL", "again"),
        ("HSET", "again", "new", 1),
        ("SADD", "deleted", "old"),
        ("DEL", "deleted"),
        ("SADD", "expired", "old"),
        ("PEXPIRE", "expired", 1),
        ("SADD", "replaced", "old"),
        ("SET", "replaced", "a value"),
    ]


def contents(keyspace: Any) -> dict[bytes, Any]:
    """Return the type, the expiry and the members of each typed key."""
    found = {}
    for key, word in keyspace.key_types():
        if word != "value":
            expiry, members = keyspace.run_commands([("PEXPIRETIME", key), _READS[word](key)])
            found[key] = word, expiry, sorted(members) if word == "set" else members
    assert keyspace.run_commands([("SCARD", "deleted"), ("SCARD", "expired")]) == [0, 0]
    return found
