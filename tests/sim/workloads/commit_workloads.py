"""Sends transactions that must commit all or nothing, and has them checked.

An operation of the kind "redis_commit" names one of these in `commands`. Its *tag* is its id in
angle brackets.

- "spread" writes the tag to a set, a hash, a sorted set and a list. It also creates a hash and a
  counter with a TTL, whose keys contain the tag. "watched spread" watches that new hash first.
  Without isolation, ZINCRBY and pushes cannot wait for the commit, so it uses ZADD and no list.
- "pop" takes an item from the list, and writes its own tag to a set of receipts.
- "look" reads the set, the hash and the sorted set, and the counter of the latest spread.
- "add" is a single SADD of the tag, and "drain" reads and deletes that set.
- "score" adds another power of four to the score of one member.

The rules are in tests/sim/checks/commit_checks.py and commit_batches.py.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from kvnode.core.messages.events import NodeNumber
from kvnode.runtime.clients.requests import Request, Response, ScanResult
from tests.sim.checks.commit_checks import CommitRules, Transaction
from tests.sim.checks.excuses import ALL, Finding, Granted, Rule
from tests.sim.checks.history import NOT_APPLIED, OK, UNCERTAIN
from tests.sim.checks.typed_history import Command, TypedHistory
from tests.sim.workloads import typed_workloads
from tests.sim.workloads.plan import Operation
from tests.sim.world.cluster import Cluster
from tests.sim.world.redis_front import Connection

KIND = "redis_commit"
SET, HASH, ZSET, LIST, RECEIPTS = "&c.set", "&c.hash", "&c.zset", "&c.list", "&c.receipts"
BAG, SCORE = "&c.bag", "&c.score"
_READS = {SET: f"SMEMBERS {SET}", HASH: f"HKEYS {HASH}", ZSET: f"ZRANGE {ZSET} 0 -1"}
_SECOND_US = 1_000_000
_TTL_MS = 36_000_000


def _own_keys(tag: str) -> tuple[str, str]:
    """Return the hash and the counter that only one spread writes."""
    return f"&c.hash{tag}", f"&c.count{tag}"


class CommitWorkloads:
    """Starts the transactions of one run, and reports them to the checker."""

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._histories: dict[str, TypedHistory] = {}
        self._sent: defaultdict[str, list[Transaction]] = defaultdict(list)
        """The transactions by their kind."""
        self._looks: list[tuple[Command, dict[str, list[str]]]] = []

    def begin(self, item: Operation) -> None:
        """Begin an operation at the node that it names, unless that node is down."""
        nodes = [*self._world.hosts]
        node = item.at if item.at in nodes else nodes[item.at % len(nodes)]
        if self._world.hosts[node].redis is not None:
            self.start(node, item.commands[0], item.id)

    def start(self, node: NodeNumber, kind: str, name: str) -> Command:
        """Begin a transaction, and return its last command."""
        is_watched, kind, tag = kind.startswith("watched"), kind.split()[-1], f"<{name}>"
        (own_hash, counter), amount = _own_keys(tag), 4 ** len(self._sent["score"])
        latest = self._sent["spread"][-1].tag if self._sent["spread"] else tag
        lines = {
            "spread": [
                f"SADD {SET} {tag}", f"INCR {counter}", f"ZINCRBY {ZSET} 1 {tag}",
                f"RPUSH {LIST} {tag}", f"HSET {own_hash} f {tag}", f"HSET {HASH} {tag} 1",
                f"PEXPIRE {counter} {_TTL_MS}",
            ],
            "pop": [f"LPOP {LIST}", f"SADD {RECEIPTS} {tag}"],
            "look": [*_READS.values(), f"PTTL {_own_keys(latest)[1]}"],
            "add": [f"SADD {BAG} {tag}"],
            "drain": [f"SMEMBERS {BAG}", f"DEL {BAG}"],
            "score": [f"ZINCRBY {SCORE} {amount} m"],
        }[kind]  # fmt: skip
        if kind == "spread" and not self._isolates:
            lines = [x.replace("ZINCRBY", "ZADD") for x in lines if not x.startswith("RPUSH")]
        words = lines[0].split() if kind == "add" else ["EXEC", kind, tag]
        sent = Transaction(tag, command := Command(words, node, self._world.now_us, -1), amount)
        for key in dict.fromkeys(line.split()[1] for line in lines):
            self._history(key).commands.append(command)
        self._sent[kind].append(sent)
        if kind in ("spread", "pop"):
            self._world.watch.commits.follow(tag, command)
        if kind == "drain":
            self._world.hosts[node].redis.on_response = partial(self._on_response, node)
        if kind != "add":
            lines = [*[f"WATCH {own_hash}"] * is_watched, "MULTI", *lines, "EXEC"]
        self._send(command, lines, partial(self._on_reply, kind, command, latest))
        return command

    def _send(self, command: Command, lines: Sequence[str], then: Callable[[], None]) -> None:
        connection = Connection(self._world.hosts[command.node].redis)

        def on_last(reply: Any) -> None:
            command.end(reply, self._world.now_us)
            if reply is None and command.name == "EXEC":
                command.outcome = NOT_APPLIED
            elif type(reply) is list and any(isinstance(each, Exception) for each in reply):
                command.outcome = UNCERTAIN
            self._world.trace("redis", str(command))
            connection.hang_up()
            then()

        earlier = [(line.split(), lambda _: None) for line in lines[:-1]]
        connection.send([*earlier, (lines[-1].split(), on_last)])

    def _on_response(self, node: NodeNumber, request: Request, response: Response) -> None:
        if type(response) is ScanResult and request.collection == BAG.encode():
            for drain in self._sent["drain"]:
                if drain.command.node == node and drain.command.outcome is None:
                    drain.read.update(row.value.decode() for row in response.rows if row.value)

    def _on_reply(self, kind: str, command: Command, latest: str) -> None:
        if kind == "look" and command.outcome == OK:
            self._looks.append((command, dict(zip(_READS, command.reply, strict=False))))
            self._require_ttl(latest, command.reply[-1])

    def _require_ttl(self, tag: str, ttl_ms: int) -> None:
        if ttl_ms == -1 and not self._world.watch.commits.may_be_partial(tag):
            counter = _own_keys(tag)[1]
            self._history(counter).fail("14-all-or-nothing", f"{counter} has no TTL")

    def _history(self, key: str) -> TypedHistory:
        if key not in self._histories:
            self._histories[key] = TypedHistory(self._world, key)
        return self._histories[key]

    def _commands(self) -> list[tuple[str, Command]]:
        return [(kind, each.command) for kind, sent in self._sent.items() for each in sent]

    def are_over(self) -> bool:
        """Return whether every transaction has been answered, or has lost its connection."""
        return all(each.outcome is not None for _, each in self._commands())

    def outcomes(self) -> Counter[str]:
        """Return the number of transactions by kind and outcome."""
        return Counter(f"{kind} {each.outcome or 'unfinished'}" for kind, each in self._commands())

    # ---- a healed cluster ----------------------------------------------------------------------

    def check_healed(self) -> None:
        """Check all replies, and the keys of a cluster that has converged."""
        sent = self._sent
        for read, shown in self._looks:
            rule = partial(CommitRules.check_read, read=read, shown=shown, writes=sent["spread"])
            self._require([*_READS], rule)
        if sent["add"]:
            left = self._ask(f"SMEMBERS {BAG}")
            self._require([BAG], lambda it: it.check_drains(sent["add"], sent["drain"], left))
        if sent["score"]:
            score = self._ask(f"ZSCORE {SCORE} m")
            self._require([SCORE], lambda it: it.check_score(sent["score"], score))
        end_us = self._world.now_us + typed_workloads.HEALING_S * _SECOND_US
        while (rule := self._find_part())(ALL) is not None and self._world.now_us < end_us:
            self._world.run(2 * _SECOND_US)  # Headers are restored, and items are requeued.
        if (finding := self._world.watch.excuses.judge(rule)) is not None:
            self._history(LIST).fail(*finding)

    def _find_part(self) -> Rule:
        """Read the keys of all spreads and pops, and return the rule that each is whole."""
        spreads, pops = self._sent["spread"], self._sent["pop"]
        if not spreads:
            return lambda _: None
        shown = {key: self._ask(line) for key, line in _READS.items()}
        shown[LIST] = self._ask(f"LRANGE {LIST} 0 -1")
        shown[LIST] += [each.command.reply[0] for each in pops if each.command.outcome == OK]
        receipts = self._ask(f"SMEMBERS {RECEIPTS}")
        states = [(each, {RECEIPTS: each.tag in receipts}) for each in pops]
        if not self._isolates or any(self._may_have_popped(each, receipts) for each in pops):
            del shown[LIST]
        for each in spreads:
            own_hash, counter = _own_keys(each.tag)
            self._require_ttl(each.tag, ttl_ms := self._ask(f"PTTL {counter}"))
            own = {own_hash: self._ask(f"HLEN {own_hash}") == 1, counter: ttl_ms > 0}
            states.append((each, {k: each.tag in tags for k, tags in shown.items()} | own))

        def rule(granted: Granted) -> Finding | None:
            found = (self._rules([*keys], granted).check_healed(x, keys) for x, keys in states)
            return next(filter(None, found), None)

        return rule

    def _may_have_popped(self, pop: Transaction, receipts: Sequence[str]) -> bool:
        """Return whether a pop without a reply may have taken an item, which nobody knows."""
        world, command = self._world, pop.command
        replicas = {frozenset(world.owners(self._history(key).name)) for key in (LIST, RECEIPTS)}
        may_tear = len(replicas) > 1 or world.watch.contact.may_be_misplaced(command.began_us)
        may_tear |= world.watch.commits.may_be_partial(pop.tag)
        return command.outcome == UNCERTAIN and (may_tear or pop.tag in receipts)

    @property
    def _isolates(self) -> bool:
        return self._world.keyspace_of(self._history(SET).name).isolate_commands

    def _rules(self, keys: Sequence[str], granted: Granted) -> CommitRules:
        return CommitRules([*map(self._history, keys)], granted)

    def _require(self, keys: Sequence[str], check: Callable[[CommitRules], Finding | None]) -> None:
        finding = self._world.watch.excuses.judge(lambda it: check(self._rules(keys, it)))
        if finding is not None:
            self._history(keys[0]).fail(*finding)

    def _ask(self, line: str) -> Any:
        """Run a read on a healed cluster until it succeeds."""
        world = self._world
        for attempt in range(limit_s := typed_workloads.HEALING_S):
            nodes = [number for number, host in world.hosts.items() if host.redis is not None]
            command = Command(line.split(), nodes[attempt % len(nodes)], world.now_us, -1)
            self._send(command, [line], lambda: None)
            world.run(limit_s * _SECOND_US, until=lambda: command.outcome is not None)  # noqa: B023
            if command.outcome == OK:
                return command.reply
            world.run(_SECOND_US)
        return self._history(command.key).fail("8-healed-serves", f"{command} keeps failing")
