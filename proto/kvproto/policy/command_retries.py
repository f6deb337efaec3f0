"""Says which Redis commands a client may send again after an attempt of unknown outcome.

A node gives each write the timestamp at which it runs, so a delayed attempt could undo what its
caller did after a retry. Every attempt therefore has an *end*: it writes nothing with a later
timestamp, and its retry writes only with later ones. That makes the idempotent commands safe.

A request with a single write can also carry a *call id*, by which a retry recognises the effect of
an earlier attempt. See docs/internals/retries.md.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Final

CALL_ID_BYTES: Final = 8
ATTEMPTS_MAX: Final = 200
"""The most attempts of one call that may have been applied."""

READS: Final = frozenset(
    b"""DBSIZE EXISTS EXPIRETIME GET GETRANGE HEXISTS HGET HGETALL HKEYS HLEN HMGET HRANDFIELD HSCAN
    HSTRLEN HVALS KEYS LINDEX LLEN LPOS LRANGE MGET PEXPIRETIME PFCOUNT PTTL RANDOMKEY SCAN SCARD
    SDIFF SINTER SINTERCARD SISMEMBER SMEMBERS SMISMEMBER SRANDMEMBER SSCAN STRLEN SUNION TTL TYPE
    XLEN XRANGE XREAD XREVRANGE ZCARD ZCOUNT ZDIFF ZINTER ZINTERCARD ZLEXCOUNT ZMSCORE ZRANDMEMBER
    ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN
    ZSCORE ZUNION""".split()
)
POPS: Final = frozenset(b"BLPOP BRPOP LPOP RPOP".split())
PUSHES: Final = frozenset((b"LPUSH", b"RPUSH"))
MOVES: Final = frozenset(b"BLMOVE BRPOPLPUSH LMOVE RPOPLPUSH".split())
_MEMBER_POPS = {b"SPOP": 2, b"ZPOPMAX": 2, b"ZPOPMIN": 2, b"BZPOPMAX": 3, b"BZPOPMIN": 3}
"""The number of arguments with which each of these commands pops one member of one key."""
_IDEMPOTENT = frozenset(
    b"""DEL HDEL HMSET HSET MSET PERSIST PFADD PFMERGE PSETEX SADD SETEX SREM UNLINK ZREM
    ZREMRANGEBYLEX ZREMRANGEBYSCORE""".split()
)
_IDEMPOTENT_WITHOUT_OPTIONS = frozenset(b"EXPIRE EXPIREAT PEXPIRE PEXPIREAT SET".split())
_RECOGNISED = POPS | {*b"HDEL HINCRBYFLOAT HMSET HSET HSETNX SADD SREM ZINCRBY ZREM".split()}
_ZADD_OPTIONS = frozenset(b"CH GT INCR LT NX XX".split())


def is_idempotent(arguments: Sequence[bytes]) -> bool:
    """Return whether applying a write twice leaves the same data as applying it once."""
    name = arguments[0].upper()
    if name == b"ZADD":
        return len(arguments) > 2 and arguments[2].upper() not in _ZADD_OPTIONS
    return name in _IDEMPOTENT or (name in _IDEMPOTENT_WITHOUT_OPTIONS and len(arguments) == 3)


def takes_call_id(commands: Sequence[Sequence[bytes]], *, has_total: bool = False) -> bool:
    """Return whether a request has exactly one write, and a retry can recognise its effect.

    HINCRBY needs its client's running total for that, which only HINCRBYFLOAT takes too.
    """
    writes = [each for each in commands if each[0].upper() not in READS]
    if len(writes) != 1:
        return False
    name, count = writes[0][0].upper(), len(writes[0])
    if has_total or name == b"HINCRBY":
        return has_total and name in (b"HINCRBY", b"HINCRBYFLOAT")
    if name in _RECOGNISED or name in PUSHES or name in MOVES or _MEMBER_POPS.get(name) == count:
        return True
    if name in (b"DEL", b"UNLINK"):
        return count == 2
    if name == b"PERSIST" or b"EXPIRE" in name:
        return is_idempotent(writes[0])
    if name != b"ZADD":
        return False
    if is_idempotent(writes[0]):
        return True
    options = {each.upper() for each in writes[0][2:-2]}  # A condition takes a single member.
    return bool(options - {b"CH"}) and options <= _ZADD_OPTIONS


def may_block(arguments: Sequence[bytes]) -> bool:
    """Return whether a command can wait for its key to change."""
    if (name := arguments[0].upper()) == b"XREAD":
        return b"BLOCK" in (each.upper() for each in arguments[1:4:2])
    return name.startswith((b"BL", b"BR", b"BZ"))


def digest_of(value: bytes | None) -> int:
    """Return a checksum of at most 33 bits, which is 0 only for a member that is absent."""
    return 0 if value is None else 1 << 32 | zlib.crc32(value)


def score_text(score: float) -> bytes:
    """Return the value whose digest stands for a member of a sorted set."""
    return score.hex().encode()


def score_in_text(text: bytes) -> float:
    """Return the score that `score_text` has encoded."""
    return float.fromhex(text.decode())
