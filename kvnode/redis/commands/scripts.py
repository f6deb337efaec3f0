"""EVAL and SCRIPT. kvnode.redis.lua runs the Lua, and isolation.scripts its commands."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

import hiredis

from kvnode.core.ring.rights import Role
from kvnode.redis.execution.table import (
    READS,
    READS_AND_WRITES,
    Availability,
    Handler,
    command,
    counted_keys,
)
from kvnode.redis.isolation.scripts import Calls, run_script
from kvnode.redis.isolation.string_runs import NotOneString
from kvnode.redis.lua.cache import Script, parse, sha_of
from kvnode.redis.lua.workers import Kind, Message, Stopped, Worker
from kvnode.redis.procedures.steps import Steps, wait
from kvnode.redis.protocol.arguments import integer
from kvnode.redis.protocol.replies import OK, QUOTED, CommandError, Encoded, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.values.latching import NotBegun, StartAgain, end_of_wait_us
from kvnode.runtime.clock import now_us
from kvproto.text.formatting import printable

log = logging.getLogger(__name__)

_BUSY_S = 0.1
"""SCRIPT KILL spares the scripts that have run for less than this, as they are not its target."""
_UNWIND_S = 0.2
"""How long a worker may take to leave an abandoned script, before it is killed."""
_INLINE_HASH_BYTES = 1 << 20
_ERROR_BYTES_MAX = 64 << 10
_AS_EVAL = "The differences of EVAL apply."
_PER_NODE = "Each node has its own cache, with separate scripts for each user."


def _evaluates(name: str, differences: str) -> Callable[[Handler], Handler]:
    return command(
        name, -3, keys=counted_keys(2), roles=READS if name.endswith("_RO") else READS_AND_WRITES,
        availability=Availability.MAJORITY, differences=differences,
    )  # fmt: skip


@_evaluates("EVAL_RO", f"{_AS_EVAL} The script cannot write.")
@_evaluates(
    "EVAL",
    "A script is stopped when it has computed for `script_ms`, or has lasted 60 times as long. The "
    "libraries `cmsgpack` and `struct`, and `loadstring`, are missing. The error of a tail call, "
    "such as `return redis.call(…)`, names no line.",
)
def eval_(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Run a Lua script."""
    count = _key_count(arguments)
    return _evaluate(session, parse(arguments[1]), arguments, count)


@_evaluates("EVALSHA_RO", f"{_AS_EVAL} {_PER_NODE} The script cannot write.")
@_evaluates("EVALSHA", f"{_AS_EVAL} {_PER_NODE}")
def evalsha(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Run a cached Lua script."""
    count = _key_count(arguments)
    if (script := session.host.scripts.find(_user_of(session), arguments[1])) is None:
        raise CommandError("No matching script. Please use EVAL.", "NOSCRIPT")
    return _evaluate(session, script, arguments, count)


@command(
    "SCRIPT LOAD", 3,
    differences=f"{_PER_NODE} A full cache forgets the least recently used script.",
)  # fmt: skip
def load(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Cache a script, and return its hash."""
    script = parse(arguments[2])
    if session.host.scripts.find(_user_of(session), script.sha) is None:
        yield from _in_worker(session, script, None, [script.source, 0])
    return script.sha


@command("SCRIPT EXISTS", -3, differences=_PER_NODE)
def exists(session: Session, arguments: list[bytes]) -> Reply:
    """Return which of the scripts are cached."""
    user = _user_of(session)
    return [session.host.scripts.find(user, sha) is not None for sha in arguments[2:]]


@command("SCRIPT FLUSH", -2, differences="It forgets only the caller's scripts on this node.")
def flush(session: Session, arguments: list[bytes]) -> Reply:
    """Empty the cache of scripts."""
    if len(arguments) > 3 or any(each.upper() not in (b"SYNC", b"ASYNC") for each in arguments[2:]):
        raise CommandError("SCRIPT FLUSH only support SYNC|ASYNC option")
    session.host.scripts.flush(_user_of(session))
    return OK


@command(
    "SCRIPT KILL", 2,
    differences="Several scripts can run at once, and other clients never get BUSY. It stops the "
    "caller's scripts on this node that have run for 100 ms; an administrator stops those of all "
    "users. A script can be stopped even after a write, unless it had to store that early.",
)  # fmt: skip
def kill(session: Session, _: list[bytes]) -> Reply:
    """Stop the running scripts that have stored nothing."""
    user, is_admin = _user_of(session), session.user().may(Role.ADMIN)
    slow = [each for each in session.host.workers.busy if monotonic() - each.began_at >= _BUSY_S]
    if not (own := [each for each in slow if is_admin or each.user == user]):
        raise CommandError("No scripts in execution right now.", "NOTBUSY")
    if not (harmless := [each for each in own if not each.has_stored()]):
        text = (
            "the script has already stored writes, so it runs until it ends or reaches a time limit"
        )
        raise CommandError(text, "UNKILLABLE")
    for worker in harmless:
        worker.stop("Script killed by user with SCRIPT KILL")
    return OK


def _user_of(session: Session) -> str:
    return "" if session.host.gate is None else session.caller.principal.name


def _key_count(arguments: list[bytes]) -> int:
    if (count := integer(arguments[2])) > len(arguments) - 3:
        raise CommandError("Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("Number of keys can't be negative")
    return count


def _evaluate(session: Session, script: Script, arguments: list[bytes], count: int) -> Steps[Reply]:
    keys, others = arguments[3 : 3 + count], arguments[3 + count :]

    def body(calls: Calls) -> Steps[Reply]:
        seed = session.host.random.getrandbits(31)
        request = [script.source, script.sha, session.protocol, seed, keys, others]
        return _in_worker(session, script, calls, request)

    is_read_only = script.is_read_only or arguments[0].upper().endswith(b"_RO")
    return run_script(session, keys, body, is_read_only=is_read_only)


def _in_worker(
    session: Session, script: Script, calls: Calls | None, request: Reply
) -> Steps[Reply]:
    """Have a worker compile a script, and run it unless `calls` is None. Return its reply."""
    host, user = session.host, _user_of(session)
    most_s = (end_of_wait_us(session) - now_us()) / 1e6
    worker = yield from wait(host.workers.take(user, host.limits, most_s))
    worker.has_stored = lambda: calls is not None and calls.has_stored
    try:
        if session.client.has_given_up and not worker.has_stored():
            raise NotBegun
        message = yield from wait(worker.exchange(request))
        if message.kind is Kind.SYNTAX_ERROR:
            raise CommandError(f"Error compiling script (new function): {_text_of(message)}")
        host.scripts.add(user, script)
        while not worker.is_ready:
            assert calls is not None
            answer = yield from _answer(worker, calls, message)
            message = yield from wait(
                worker.exchange(answer, 3 if message.kind is Kind.CALL_3 else 2)
            )
    except (NotOneString, StartAgain, CommandError):
        yield from wait(_unwind(worker))
        raise
    except Stopped as stopped:
        raise CommandError(f"the script was stopped: {stopped}") from None
    finally:
        host.workers.give_back(worker)
    if message.kind is Kind.ERROR:
        return CommandError.of_line(_text_of(message))
    return Encoded([message.body])


def _answer(worker: Worker, calls: Calls, message: Message) -> Steps[Reply]:
    if message.kind is Kind.HASH:
        if len(message.body) <= _INLINE_HASH_BYTES:
            return sha_of(message.body)
        return (yield from wait(asyncio.to_thread(sha_of, message.body)))
    if message.kind is Kind.LOG:
        log.debug("redis_script_log text='%s'", printable(message.body, QUOTED))
        return OK
    reader = hiredis.Reader()
    reader.feed(message.body)
    if message.kind is Kind.CHECK_RIGHTS:
        return calls.has_rights(reader.gets())
    calls.session.protocol = 3 if message.kind is Kind.CALL_3 else 2
    return (yield from calls.run(reader.gets()))


async def _unwind(worker: Worker) -> None:
    """Fail a script's calls until it ends, which is much cheaper than starting another worker."""
    worker.stop_after(_UNWIND_S, "it was abandoned")
    with suppress(Stopped):
        while not worker.is_ready:
            await worker.exchange(CommandError("the script was abandoned"))


def _text_of(message: Message) -> str:
    return message.body[:_ERROR_BYTES_MAX].decode(errors="replace")
