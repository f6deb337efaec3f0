"""Searches for an order of a round's operations in which Redis gives the same replies.

The order must keep that of each client, and that of operations which did not overlap in time. The
search is depth-first. It returns Redis to an earlier state with DUMP and RESTORE, and visits each
state once for each set of completed operations.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvnode.redis.execution.table import READS
from tests.differential import differences
from tests.differential.comparison import is_same, with_replies_of_redis
from tests.differential.concurrent.clients import EXPIRY_WAIT_S, History, Operation
from tests.differential.concurrent.rounds import SCRIPTS, Round, keys_of
from tests.differential.family import Case, Effect, row_of
from tests.differential.wire import Command, Connection, Reply

_TTL_TOLERANCE_S = 1_000
"""More than a round takes, and much less than any two relative TTLs differ by."""

State = tuple[Command, ...]
"""The commands that restore the keys of a round."""


class Search:
    """The search for one round.

    Attributes:
        has_met_a_difference: an order could not be followed, because a documented difference gave
            Redis other data. If no order is found then, the round proves nothing.
    """

    def __init__(self, redis: Connection, round_: Round, history: History) -> None:
        self._redis, self._round, self._history = redis, round_, history
        self._places = [(database, key) for database in round_.databases for key in round_.keys]
        self._visited: set[tuple[tuple[int, ...], State]] = set()
        self._furthest: tuple[int, str] = -1, ""
        self.has_met_a_difference = False

    def finds_an_order(self) -> bool:
        if any(map(self._aborts_without_a_writer, (o for each in self._history for o in each))):
            self._furthest = 0, "a transaction aborted although no client wrote its watched key"
            return False
        loads = [(b"SCRIPT", b"LOAD", each) for each in SCRIPTS]
        self._redis.pipeline([(b"FLUSHALL",), (b"SELECT", b"0"), *loads, *self._round.setup])
        time.sleep(EXPIRY_WAIT_S)
        return self._continues((0,) * len(self._history), self._state())

    def report(self) -> str:
        """Describe the round, with times in milliseconds, and where the longest order ended."""
        rows = [(each, client) for client, own in enumerate(self._history) for each in own]
        rows.sort(key=lambda row: row[0].ended)
        zero = min(each.began for each, _ in rows)
        lines = [f"round on {self._round.subject}: {'; '.join(map(_text, self._round.setup))}"]
        for each, client in rows:
            times = "-".join(f"{1_000 * (at - zero):.1f}" for at in (each.began, each.ended))
            how = f"db {each.group.database.decode()} {each.group.form.name.lower()}"
            cases = "; ".join(f"{_text(case.command)} -> {case.kvnode}" for case in each.cases)
            lines.append(f"  client {client} {times} {how}: {cases}")
        return "\n".join([*lines, "  after {} operations, {}".format(*self._furthest)])

    def _continues(self, done: tuple[int, ...], state: State) -> bool:
        """Return whether an order exists after each client has done so many operations."""
        if (done, state) in self._visited:
            return False
        self._visited.add((done, state))
        heads = {c: own[done[c]] for c, own in enumerate(self._history) if done[c] < len(own)}
        clients = sorted(heads, key=lambda client: heads[client].ended)
        for client in clients:
            if heads[client].began > heads[clients[0]].ended:
                continue
            if wrong := self._first_wrong_reply(heads[client], state):
                why = f"Redis answers {_text(wrong.command)} with {wrong.redis}"
                self._furthest = max(self._furthest, (sum(done), why))
            elif self._continues(
                tuple(n + (c == client) for c, n in enumerate(done)), self._state()
            ):
                return True
        return not heads

    def _first_wrong_reply(self, operation: Operation, state: State) -> Case | None:
        def send(commands: Sequence[Command]) -> list[Reply]:
            # In a transaction, a blocking command does not wait.
            first = [*state, (b"SELECT", operation.group.database), (b"MULTI",)]
            reply = self._redis.pipeline([*first, *commands, (b"EXEC",)])[-1]
            assert not reply.is_error, (commands, reply)
            return list(reply.value)

        for case in with_replies_of_redis(list(operation.cases), send):
            # Scripts and timeouts change which of the two nulls a command returns.
            if case.redis is None or case.kvnode.value is case.redis.value is None:
                continue
            if is_same(case, _TTL_TOLERANCE_S):
                continue
            difference = differences.find(case)
            if difference is None or difference.effect is Effect.DATA:
                self.has_met_a_difference |= difference is not None
                return case
        return None

    def _state(self) -> State:
        reads = [((b"SELECT", d), (b"PEXPIRETIME", k), (b"DUMP", k)) for d, k in self._places]
        replies = iter(self._redis.pipeline([command for each in reads for command in each]))
        state: list[Command] = []
        for database, key in self._places:
            _, expiry, dump = (next(replies).value for _ in range(3))
            state += [(b"SELECT", database), (b"DEL", key)]
            if dump is not None:
                state.append((b"RESTORE", key, b"%d" % max(0, int(expiry)), dump, b"ABSTTL"))
        return tuple(state)

    def _aborts_without_a_writer(self, watcher: Operation) -> bool:
        return watcher.has_aborted and not any(
            row_of(case.command).roles != READS
            and watcher.cases[0].command[1] in keys_of(case.command)
            for own in self._history
            for other in own
            if other.began < watcher.ended and watcher.began < other.ended
            for case in other.cases
        )


def _text(command: Command) -> str:
    return " ".join(repr(word[:100])[2:-1] for word in command)
