"""Scripts and WATCH. The scripts use keys of their own, whose contents they can foresee."""

from __future__ import annotations

import hashlib

from tests.differential.family import Family, one_of

_GUARD = b"""local a, b, x = KEYS[1], KEYS[2] or KEYS[1], ARGV[1] or ''
if not a or a:sub(1, 4) ~= 'lua:' or b:sub(1, 4) ~= 'lua:' then return 'other keys' end
"""
# The error of a tail call has no line number in kvnode, and parentheses prevent such a call.
_READING = (
    b"return {redis.pcall('get', a), redis.call('exists', a, b), redis.call('type', b)}",
    b"return {1.9, -1.9, x, {true, false, {}}, {ok = 'fine'}, {err = 'MY error'}, nil, 1}",
    b"return {{double = 2.5}, {map = {k = 1}}, {set = {m = 1}}, {big_number = '12'}}",
    b"return {verbatim_string = {format = 'md', string = x}}",
    b"redis.setresp(3) return {true, false, redis.pcall('hgetall', a), redis.pcall('get', b)}",
    b"return (redis.call('strlen', a))",
    b"return {pcall(redis.call, 'get')}",
    b"return redis.error_reply(#x % 2 == 0 and 'word' or '-TWO words')",
    b"return redis.status_reply('a\\r\\nb')",
    b"error(#x % 2 == 0 and 'text' or {err = 'MY error'})",
    b"return missing",
    b"redis.call('multi')",
    b"return {redis.sha1hex(x), cjson.encode({x, #x / 3, {k = false}})}",
    b"return cjson.decode(cjson.encode({{k = x}, 7}))[1].k",
    b"local n = -77777 * #x return {bit.bxor(n, 99), bit.rshift(n, 3), bit.tohex(bit.ror(n, 5))}",
)
_WRITING = (
    b"local n = redis.call('incrby', a, #x) redis.call('expireat', a, 4e9) return n",
    b"return {redis.call('set', a, 'v' .. x, 'nx'), redis.call('expiretime', a)}",
    b"return {redis.call('set', a, #x, 'keepttl'), redis.call('append', b, '1')}",
    b"if redis.pcall('get', a) then return (redis.call('del', a)) end",
    b"redis.call('del', a) redis.call('hset', a, 'f', x) return redis.call('hgetall', a)",
    b"redis.call('set', a, 1) return (redis.call('hget', b, 'f'))",
    b"return (redis.call('rename', a, b))",
)
_CACHED = _GUARD + _READING[0]
_KEYS = one_of(b"lua:1", b"lua:2", b"lua:3")
_LOADS = (b"EVAL", _CACHED, b"0")


def _declared(rng):
    keys = [_KEYS(rng) for _ in range(rng.choice((0, 1, 1, 1, 2, 2)))]
    return b"%d" % len(keys), *keys


FAMILY = Family(
    templates={
        "EVAL": (8, "script declared [member]"),
        "EVAL_RO": (2, "script declared [member]"),
        "EVALSHA": (1, "sha declared"),
        "EVALSHA_RO": (1, "sha declared"),
        "WATCH": (1, "key [key]"),
        "UNWATCH": (0.2, ""),
    },
    words={
        "script": one_of(*(_GUARD + each for each in (*_READING, *_WRITING, *_WRITING))),
        "sha": one_of(hashlib.sha1(_CACHED).hexdigest().encode(), b"0" * 40),
        "declared": _declared,
    },
    # Each node has its own cache of scripts.
    before={"EVALSHA": _LOADS, "EVALSHA_RO": _LOADS},
    # `Generator.batch` draws the watched transactions, whose outcome both servers must agree on.
    after={"WATCH": (b"UNWATCH",)},
)
