"""Sends a plan's Redis commands, has their replies checked, and checks the healed cluster.

An operation of the kind "redis" is a pipeline of commands on a connection of its own. PEXPIRE is
sent as PEXPIREAT, so that the checker knows the exact time. A single write can end with "TTL ms" or
"KEEP_TTL ms", which stand for the Python client's arguments. An operation of the kind "redis_watch"
is a watched transaction on its key, which also writes the key in `beside`.

After healing, these invariants are checked in addition to those of
tests/sim/checks/typed_checks.py:

- 14-members-exist: a key has a type exactly if it has members.
- 14-index-agrees: a sorted set has the same members and scores by its index as by its members.
- 14-nothing-remains: a key that is deleted, has expired or has been emptied leaves no record.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Container
from functools import partial
from typing import Any

from kvnode.core.keys import StorageKey, called
from kvnode.core.messages.events import NodeNumber
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.redis.state.terms import NO_TERMS, Terms
from tests.sim.checks.excuses import ALL, Finding, Granted, Rule
from tests.sim.checks.history import OK, UNCERTAIN
from tests.sim.checks.story import brief_record
from tests.sim.checks.typed_checks import ADDS, POPS, READS, REMOVALS, MemberRules
from tests.sim.checks.typed_history import Command, TypedHistory
from tests.sim.checks.typed_queues import MOVED, QueueRules, Run, check_order, check_runs, item_of
from tests.sim.workloads.plan import Operation
from tests.sim.world.cluster import Cluster
from tests.sim.world.redis_front import Connection

KINDS = ("redis", "redis_watch")
HEALING_S = 60
"""The time within which the cleanup job of a healed cluster must reach any one condition."""
_SECOND_US = 1_000_000
_TTL_OPTION = re.compile(" (TTL|KEEP_TTL) ")
_READ_ARGUMENTS = {"zset": " 0 -1 WITHSCORES", "list": " 0 -1"}


def whole_read(label: str, key: str) -> str:
    """Return the command that reads the whole of a key of this type."""
    return f"{READS[label]} {key}{_READ_ARGUMENTS.get(label, '')}"


def _types(history: TypedHistory) -> list[str]:
    """Return the types that commands have tried to give a key."""
    if history.key.endswith(MOVED):
        return ["list"]
    labels = ADDS | {"EXEC": "hash", "HGET": "hash"}
    return [*dict.fromkeys(labels[each.name] for each in history.commands if each.name in labels)]


def _ignore(reply: Any) -> None:
    """Drop a reply that a later one of the same transaction stands for."""


class TypedWorkloads:
    """Starts the Redis commands of one run, and reports them to the checker."""

    def __init__(self, world: Cluster) -> None:
        self.histories: dict[str, TypedHistory] = {}
        self._world = world
        self._runs: list[Run] = []
        self._written_before: dict[str, Command] = {}
        """For each item, the SADD that was pipelined before its push."""
        self._follow_ups: list[tuple[Command, Command]] = []
        """Each such SADD, with the read that its item's taker has made."""

    def begin(self, item: Operation) -> None:
        """Begin an operation at the node that it names, unless that node is down."""
        nodes = [*self._world.hosts]
        node = item.at if item.at in nodes else nodes[item.at % len(nodes)]
        if self._world.hosts[node].redis is None:
            return
        if item.kind == "redis_watch":
            self.transact(node, item.id, item.key, *item.beside)
        else:
            self.send(node, *item.commands)

    def transact(self, node: NodeNumber, name: str, key: str, shared: str) -> None:
        """Watch and read a field. Then replace it by `name`, and write and read a shared field."""
        connection = Connection(self._world.hosts[node].redis)
        read = self._record(node, ["HGET", key, "owner"])

        def on_exec(run: Run, reply: Any) -> None:
            self._on_reply(run.exec, reply)
            connection.hang_up()

        def on_read(reply: Any) -> None:
            self._on_reply(read, reply)
            if read.outcome != OK:
                connection.hang_up()
                return
            self._runs.append(run := Run(name, read, self._record(node, ["EXEC", shared, name])))
            queued = [["HSET", each, "owner", name] for each in (shared, key)]
            commands = [(each, _ignore) for each in (["MULTI"], *queued, ["HGET", shared, "owner"])]
            connection.send([*commands, (["EXEC"], partial(on_exec, run))])

        connection.send([(["WATCH", key], _ignore), (read.words, on_read)])

    def send(self, node: NodeNumber, *lines: str) -> list[Command]:
        """Send a pipeline on a new connection, and close that after the last reply."""
        write, option, ttl_ms = [*_TTL_OPTION.split(lines[0]), "", ""][:3]
        commands = [self._record(node, line.split()) for line in (write, *lines[1:])]
        world, terms, expiry = self._world, NO_TERMS, None
        if option:
            expiry = self._record(node, ["PEXPIRE", commands[0].key, ttl_ms])
            terms = Terms(expires_ms=int(expiry.words[2]), keep_ttl=option == "KEEP_TTL")
            commands[0].renews = not terms.keep_ttl
        connection = Connection(self._world.hosts[node].redis, terms)
        if [each.name for each in commands] == ["SADD", "RPUSH"]:
            self._written_before[commands[1].words[2]] = commands[0]

        def on_reply(command: Command, reply: Any) -> None:
            if expiry is not None:
                expiry.end(reply if isinstance(reply, Exception) else None, world.now_us)
                if expiry.outcome != OK and not str(reply).startswith("WRONGTYPE"):
                    expiry.outcome = UNCERTAIN  # A write that fails may have stored its TTL.
            self._on_reply(command, reply)
            if command is commands[-1]:
                connection.hang_up()

        connection.send([(each.words, partial(on_reply, each)) for each in commands])
        return commands

    def _record(self, node: NodeNumber, words: list[str]) -> Command:
        world = self._world
        if words[0] == "PEXPIRE":
            words = ["PEXPIREAT", words[1], str(world.wall_ms + int(words[2]))]
        if words[0] == "LMOVE":
            self._history(words[2])
        history = self._history(words[1])
        history.note_agreement()
        history.commands.append(command := Command(words, node, world.now_us, history.agreed_us))
        return command

    def _history(self, key: str) -> TypedHistory:
        if key not in self.histories:
            self.histories[key] = TypedHistory(self._world, key)
        return self.histories[key]

    def _queue_rules(self, history: TypedHistory, granted: Granted) -> QueueRules:
        return QueueRules(history, self._history(history.key.removesuffix(MOVED)), granted)

    def _on_reply(self, command: Command, reply: Any) -> None:
        world, history = self._world, self.histories[command.key]
        command.end(reply, world.now_us)
        world.trace("redis", str(command))
        world.stories.note(history.name, world.now_us, "end", (str(command),))
        history.note_agreement()
        if command.name in (*READS.values(), "GET") and not history.named("EXEC", "HGET"):
            self._require(history, lambda granted: MemberRules(history, command, granted).check())
        if command.name in (*POPS, "LRANGE"):
            self._require(history, lambda it: self._queue_rules(history, it).check_reply(command))
        write = self._written_before.get(item_of(command)) if command.name in POPS else None
        if write is not None and world.hosts[command.node].redis is not None:
            self._follow_ups.append((write, *self.send(command.node, f"SMEMBERS {write.key}")))

    def _require(self, history: TypedHistory, rule: Rule) -> None:
        if (finding := self._world.watch.excuses.judge(rule)) is not None:
            history.fail(*finding)

    def _commands(self) -> list[Command]:
        return [each for history in self.histories.values() for each in history.commands]

    def are_over(self) -> bool:
        """Return whether every command has been answered, or has lost its connection."""
        return all(each.outcome is not None for each in self._commands())

    def outcomes(self) -> Counter[str]:
        """Return the number of commands by name and outcome."""
        return Counter(f"{each.name} {each.outcome or 'unfinished'}" for each in self._commands())

    def check_served(self, since_us: int, nodes: Container[NodeNumber]) -> None:
        """Require that the commands at some nodes since a time succeeded, or met another type."""
        for each in self._commands():
            is_misuse = str(each.reply).startswith(("WRONGTYPE", "ERR value is not an integer"))
            is_due = each.began_us >= since_us and each.node in nodes
            if is_due and each.outcome != OK and not is_misuse:
                self.histories[each.key].fail("liveness-core-serves", f"{each} has failed")

    # ---- a healed cluster ----------------------------------------------------------------------

    def ask(self, line: str) -> Any:
        """Run a command on a healed cluster until it succeeds or meets another type."""
        world = self._world
        for attempt in range(HEALING_S):
            nodes = [number for number, host in world.hosts.items() if host.redis is not None]
            (command,) = self.send(nodes[attempt % len(nodes)], line)
            world.run(HEALING_S * _SECOND_US, until=lambda: command.outcome is not None)  # noqa: B023
            if command.outcome == OK or str(command.reply).startswith("WRONGTYPE"):
                return command.reply if command.outcome == OK else None
            world.run(_SECOND_US)
        return self.histories[command.key].fail("8-healed-serves", f"{command} keeps failing")

    def check_healed(self) -> None:
        """Check every key of a cluster that has converged. Then remove them all."""
        world = self._world
        world.run(HEALING_S * _SECOND_US, until=self.are_over)
        world.run(1_000 * (world.watch.ahead_ms + world.watch.lag_ms))  # past all timestamps
        self._written_before.clear()
        for write, read in self._follow_ups:
            history = self.histories[write.key]
            self._require(history, partial(check_order, history, write, read))
        self._follow_ups.clear()
        if self._runs:
            shared = self.histories[self._runs[0].exec.key]
            self._require(shared, partial(check_runs, self._runs, self.histories))
        self._wait_for(self._find_lost_item)
        self._wait_for(self._find_hidden)
        self._wait_for(self._find_disagreement)
        self._wait_for(self._find_remains)
        for number, history in enumerate(self.histories.values()):
            self._remove(history, is_whole=number % 2 == 1)
        self._wait_for(self._find_remains)

    def check_index(self, key: str) -> None:
        """Require that a sorted set agrees with its index now."""
        self._require(history := self.histories[key], self._find_disagreement(history))

    def _wait_for(self, find: Callable[[TypedHistory], Rule]) -> None:
        """Wait until a rule holds for each key."""
        end_us = self._world.now_us + HEALING_S * _SECOND_US
        for history in self.histories.values():
            while (rule := find(history))(ALL) is not None and self._world.now_us < end_us:
                self._world.run(2 * _SECOND_US)
            self._require(history, rule)

    def _contents(self, history: TypedHistory) -> dict[str, Any]:
        """Read a key as each type that it may have, and return the replies that are not empty."""
        replies = {label: self.ask(whole_read(label, history.key)) for label in _types(history)}
        if history.named("SET", "INCR") and not replies.get("hll"):  # GET reads that type too.
            replies["string"] = self.ask(f"GET {history.key}")
        return {label: reply for label, reply in replies.items() if reply}

    def _find_lost_item(self, history: TypedHistory) -> Rule:
        if not history.named("RPUSH", "LPUSH") or history.key.endswith(MOVED):
            return lambda _: None
        lists = [history, *filter(None, [self.histories.get(history.key + MOVED)])]
        if None in [self.ask(whole_read("list", each.key)) for each in lists]:
            return lambda _: None  # Another type hides the items.
        reads = [each.commands[-1] for each in lists]
        return lambda granted: self._queue_rules(lists[-1], granted).check_kept(reads)

    def _find_hidden(self, history: TypedHistory) -> Rule:
        contents, found = self._contents(history), self.ask(f"TYPE {history.key}")
        labels = ["string" if label == "hll" else label for label in contents] or ["none"]
        finding = Finding("14-members-exist", f"the type is {found}, but reads return {contents}")
        return lambda _: None if labels == [found] else finding

    def _find_disagreement(self, history: TypedHistory) -> Rule:
        members = sorted({word for each in history.named("ZADD") for word in each.words[3::2]})
        if not members or (ranged := self.ask(whole_read("zset", history.key))) is None:
            return lambda _: None
        scores = self.ask(f"ZMSCORE {history.key} {' '.join(members)}") or [None] * len(members)
        by_member = {name: score for name, score in zip(members, scores, strict=True) if score}
        by_index = dict(zip(ranged[::2], ranged[1::2], strict=True))
        count = self.ask(f"ZCOUNT {history.key} -inf +inf")
        finding = Finding("14-index-agrees", f"{by_member}, but {count} in the index: {by_index}")
        return lambda _: None if (by_index, count) == (by_member, len(by_member)) else finding

    def _remove(self, history: TypedHistory, *, is_whole: bool) -> None:
        """Remove a key with one DEL, or else member by member if its type allows that."""
        contents, key = self._contents(history), history.key
        has_one_type = len(_types(history)) == 1
        for label, reply in contents.items():
            if label == "list" and has_one_type and not is_whole:
                for _ in reply:
                    self.ask(f"LPOP {key}")
            elif is_whole or not has_one_type or label not in REMOVALS:
                self.ask(f"DEL {key}")
            else:
                members = reply if label == "set" else reply[::2]
                self.ask(f"{REMOVALS[label]} {key} {' '.join(members)}")

    def _find_remains(self, history: TypedHistory) -> Rule:
        world = self._world
        held = [(node, *pair) for node in world.hosts for pair in history.records(node).items()]
        if not held or self.ask(f"EXISTS {history.key}"):
            return lambda _: None
        return partial(self._find_record, held)

    def _find_record(
        self, held: list[tuple[NodeNumber, StorageKey, bytes]], granted: Granted
    ) -> Finding | None:
        world = self._world
        for node, key, data in held:
            try:
                record = decode(key, data)
            except DamagedRecord:
                continue
            is_closed = all(each.is_absence(world.wall_ms) for each in record.versions)
            if not (is_closed and world.watch.conditional.has_permanent_gap(key, record, granted)):
                text = f"node {node} holds {called(key)!r} of an absent key: {brief_record(record)}"
                return Finding("14-nothing-remains", text)
        return None
