"""Declares the keyspace notifications of each command. Names and order are those of Redis.

A rule can rely on the syntax of the arguments only after the command has succeeded.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import dropwhile, pairwise
from typing import Final

from kvnode.redis.execution.observation import Observation, Rule
from kvnode.redis.execution.table import READS, Command, Order
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.state.session import Session
from kvnode.redis.values.times import UNITS

_CLASSES_OF_WRITES: Final = frozenset("g$lshztn")
_ZADD_OPTIONS: Final = (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR")
_POPS: Final = {b"LEFT": "lpop", b"RIGHT": "rpop", b"MIN": "zpopmin", b"MAX": "zpopmax"}
_PUSHES: Final = {b"LEFT": "lpush", b"RIGHT": "rpush"}


def observe(session: Session, command: Command, arguments: list[bytes]) -> Observation | None:
    """Return the observation of a call, or None if the flags select none of its events."""
    if (rule := RULES.get(command.name)) is not None:
        call = Observation(session, command, arguments, rule)
        return call if call.classes & _CLASSES_OF_WRITES else None
    if command.roles == READS and command.group not in ("scripts", "transactions"):
        call = Observation(session, command, arguments, _misses)
        return call if call.wants("keymiss") else None
    return None


def order_of_observed(command: Command, order: Order, call: Observation) -> Order:
    """Return an order in which only one command can find that it has created or emptied a key."""
    if order is Order.POP:
        return Order.ALONE if call.wants("del") else order
    if order in (Order.READ, Order.ALONE):
        return order
    may_empty = command.name in ("HDEL", "SREM", "ZREM") and call.wants("del")
    return Order.WRITE if may_empty or call.wants("new") else order


# ---- rules for many commands -----------------------------------------------------------------


def _always(event: str, call: Observation) -> Steps[None]:
    yield from call.run()
    for key in call.keys:
        call.emit_write(event, key)


def _if_positive(event: str, call: Observation) -> Steps[None]:
    if (yield from call.run()) > 0:
        call.emit_write(event, call.arguments[1])


def _removes(event: str, call: Observation) -> Steps[None]:
    reply = yield from call.run()
    if reply or reply == b"":
        yield from call.emit_removal(event, call.arguments[1])


def _pops_from_any(event: str, call: Observation) -> Steps[None]:
    if reply := (yield from call.run()):
        yield from call.emit_removal(event, reply[0])


def _pops_from_named_end(count_at: int, call: Observation) -> Steps[None]:
    if reply := (yield from call.run()):
        end = call.arguments[count_at + 1 + len(call.keys)]
        yield from call.emit_removal(_POPS[end.upper()], reply[0])


def _stores(event: str, call: Observation) -> Steps[None]:
    key = call.arguments[1]
    existed = yield from call.existing([key])
    if (yield from call.run()):
        call.emit_write(event, key)
    elif existed:
        call.emit("del", key)


def _misses(call: Observation) -> Steps[None]:
    found = set((yield from call.existing(call.keys)))
    yield from call.run()
    for key in call.keys:
        if key not in found:
            call.emit("keymiss", key)


# ---- keys and strings ------------------------------------------------------------------------


def _delete(call: Observation) -> Steps[None]:
    keys = call.keys
    if len(keys) > 1 and call.wants("del"):
        keys = yield from call.existing(keys)
    if (yield from call.run()):
        for key in keys:
            call.emit("del", key)


def _rename(call: Observation) -> Steps[None]:
    source, target = call.keys
    if (yield from call.run()) and source != target:
        call.emit("new", target)
        call.emit("rename_from", source)
        call.emit("rename_to", target)


def _copy(call: Observation) -> Steps[None]:
    if (yield from call.run()):
        call.emit("new", call.arguments[2])
        call.emit("copy_to", call.arguments[2])


def _event_of_ttl(call: Observation, options: list[bytes]) -> str | None:
    """Return the event of an option such as EX, if there is one. A past time deletes the key."""
    for name, time in reversed([*pairwise(options)]):
        if (unit := UNITS.get(name)) is not None:
            is_past = int(time) * unit.ms <= (0 if unit.is_relative else call.began_ms)
            return "del" if is_past else "expire"
    return None


def _expire(unit: bytes, call: Observation) -> Steps[None]:
    if (yield from call.run()) and (event := _event_of_ttl(call, [unit, call.arguments[2]])):
        call.emit(event, call.arguments[1])


def _set(call: Observation) -> Steps[None]:
    key, options = call.arguments[1], [each.upper() for each in call.arguments[3:]]
    may_delete = b"EXAT" in options or b"PXAT" in options
    existed = may_delete and (yield from call.existing([key]))
    is_null = (yield from call.run()) is None
    unmet_condition = b"XX" if is_null else b"NX"  # With GET, the reply is the previous value.
    is_refused = unmet_condition in options if b"GET" in options else is_null
    if is_refused:
        return
    if (event := _event_of_ttl(call, options)) != "del":
        call.emit_write("set", key)
    if event == "expire" or (event and existed):
        call.emit(event, key)


def _setex(call: Observation) -> Steps[None]:
    yield from _always("set", call)
    call.emit("expire", call.arguments[1])


def _getex(call: Observation) -> Steps[None]:
    key, options = call.arguments[1], [each.upper() for each in call.arguments[2:]]
    loses_ttl = b"PERSIST" in options and (yield from call.read(b"PTTL", key)) != -1
    if (yield from call.run()) is None:
        return
    if event := "persist" if loses_ttl else _event_of_ttl(call, options):
        call.emit(event, key)


def _getdel(call: Observation) -> Steps[None]:
    if (yield from call.run()) is not None:
        call.emit("del", call.arguments[1])


def _setrange(call: Observation) -> Steps[None]:
    yield from call.run()
    if call.arguments[3]:
        call.emit_write("setrange", call.arguments[1])


# ---- typed keys ------------------------------------------------------------------------------


def _pfmerge(call: Observation) -> Steps[None]:
    yield from call.run()
    call.emit_write("pfadd", call.arguments[1])


def _ltrim(call: Observation) -> Steps[None]:
    existed = yield from call.existing(call.keys)
    yield from call.run()
    if existed:
        yield from call.emit_removal("ltrim", call.arguments[1])


def _lmove(call: Observation) -> Steps[None]:
    if (yield from call.run()) is not None:
        _, source, target, *rest = call.arguments
        end, to = rest[:2] if len(rest) > 1 else (b"RIGHT", b"LEFT")
        call.emit_write(_PUSHES[to.upper()], target)
        yield from call.emit_removal(_POPS[end.upper()], source)


def _smove(call: Observation) -> Steps[None]:
    _, source, target, member = call.arguments
    was_member = yield from call.read(b"SISMEMBER", target, member)
    if (yield from call.run()) and source != target:
        yield from call.emit_removal("srem", source)
        if not was_member:
            call.emit_write("sadd", target)


def _zadd(call: Observation) -> Steps[None]:
    """Compare the scores, because the reply does not show whether any has changed."""
    name, key, *rest = call.arguments
    pairs = [*dropwhile(lambda word: word.upper() in _ZADD_OPTIONS, rest)]
    words = {word.upper() for word in (name, *rest[: len(rest) - len(pairs)])}
    event = "zincr" if words & {b"ZINCRBY", b"INCR"} else "zadd"
    scores = partial(call.read, b"ZMSCORE", key, *pairs[1::2])
    before = (yield from scores()) if pairs and (call.wants(event) or call.wants("new")) else None
    reply = yield from call.run()
    if (event == "zadd" and reply) or before is None or before != (yield from scores()):
        call.emit_write(event, key)


def _xadd(call: Observation) -> Steps[None]:
    """Detect trimming by the loss of the stream's first entry."""
    key = call.arguments[1]
    first = partial(call.read, b"XRANGE", key, b"-", b"+", b"COUNT", b"1")
    may_trim = any(word[:7].upper() in (b"MAXLEN", b"MINID") for word in call.arguments[2:])
    before = (yield from first()) if may_trim and call.wants("xtrim") else None
    if (yield from call.run()) is None:
        return
    call.emit_write("xadd", key)
    after = None if before is None else (yield from first())
    if after is not None and (not after or (before and before != after)):
        call.emit("xtrim", key)


def _rules(
    rule: Callable[[str, Observation], Steps[None]], names: str, event: str = ""
) -> dict[str, Rule]:
    """Return a rule for each of several commands. The event defaults to the command's name."""
    return {name: partial(rule, event or name.lower()) for name in names.split()}


RULES: Final[dict[str, Rule]] = {
    **_rules(_always, "APPEND HINCRBY HINCRBYFLOAT INCRBYFLOAT LPUSH LSET RPUSH"),
    **_rules(_always, "GETSET MSET", "set"),
    **_rules(_always, "DECR DECRBY INCR INCRBY", "incrby"),
    **_rules(_always, "HMSET HSET", "hset"),
    **_rules(_if_positive, "LINSERT PERSIST PFADD SADD XDEL XTRIM"),
    **_rules(_if_positive, "MSETNX SETNX", "set"),
    **_rules(_if_positive, "HSETNX", "hset"),
    **_rules(_if_positive, "LPUSHX", "lpush"),
    **_rules(_if_positive, "RPUSHX", "rpush"),
    **_rules(_removes, "HDEL LPOP LREM RPOP SPOP SREM ZPOPMAX ZPOPMIN ZREM"),
    **_rules(_removes, "ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE"),
    **_rules(_stores, "SDIFFSTORE SINTERSTORE SUNIONSTORE"),
    **_rules(_stores, "ZDIFFSTORE ZINTERSTORE ZRANGESTORE ZUNIONSTORE"),
    **{f"B{event.upper()}": partial(_pops_from_any, event) for event in _POPS.values()},
    **dict.fromkeys(("LMPOP", "ZMPOP"), partial(_pops_from_named_end, 1)),
    **dict.fromkeys(("BLMPOP", "BZMPOP"), partial(_pops_from_named_end, 2)),
    **dict.fromkeys(("BLMOVE", "BRPOPLPUSH", "LMOVE", "RPOPLPUSH"), _lmove),
    **dict.fromkeys(("DEL", "UNLINK"), _delete),
    **dict.fromkeys(("PSETEX", "SETEX"), _setex),
    **dict.fromkeys(("RENAME", "RENAMENX"), _rename),
    **dict.fromkeys(("ZADD", "ZINCRBY"), _zadd),
    "COPY": _copy,
    "EXPIRE": partial(_expire, b"EX"),
    "EXPIREAT": partial(_expire, b"EXAT"),
    "GETDEL": _getdel,
    "GETEX": _getex,
    "LTRIM": _ltrim,
    "PEXPIRE": partial(_expire, b"PX"),
    "PEXPIREAT": partial(_expire, b"PXAT"),
    "PFMERGE": _pfmerge,
    "SET": _set,
    "SETRANGE": _setrange,
    "SMOVE": _smove,
    "XADD": _xadd,
}
"""The rule of every command that writes keys. A script has the events of its commands."""
