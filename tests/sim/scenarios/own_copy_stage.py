"""The stage for commands that read their node's own copy."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from kvnode.core.messages.events import NodeNumber, PeerMessage, WriteKind
from tests.sim.checks.history import OK
from tests.sim.checks.story import Broken
from tests.sim.checks.typed_history import as_text
from tests.sim.scenarios.stage import is_exchange, is_write
from tests.sim.scenarios.typed_stage import TypedStage
from tests.sim.world.redis_front import Connection

INVARIANT = "14-own-copy-is-current"


def is_update(message: PeerMessage) -> bool:
    """Select the messages that bring a write to a replica, apart from read repairs."""
    return is_exchange(message) or (is_write(message) and message.kind is not WriteKind.REPAIR)


class OwnCopyStage(TypedStage):
    """Replicas that isolate commands. The `reader` takes its latches at its `partner`."""

    def __init__(self, **options: int) -> None:
        super().__init__(isolates=True, **options)
        self.partner, self.third, *_, self.reader = sorted(self.nodes)
        self.run(1)

    def send(self, node: NodeNumber, *lines: str) -> list[Any]:
        """Send commands on a new connection. Return the list that receives their replies."""
        replies: list[Any] = []
        connection = Connection(self.world.hosts[node].redis)
        connection.send([(each.split(), lambda it: replies.append(as_text(it))) for each in lines])
        return replies

    def reply(self, node: NodeNumber, *lines: str) -> Any:
        """Run commands, and return the reply of the last one."""
        replies = self.send(node, *lines)
        self.until(lambda: len(replies) == len(lines))
        self.run(0.05)
        return replies[-1]

    def expect(self, reply: Any, expected: Any) -> None:
        """Report a reply other than the one that quorum reads would have given."""
        if reply != expected:
            raise Broken(INVARIANT, f"the reply is {reply!r} instead of {expected!r}")

    def put(self, key: str, value: bytes | None, node: NodeNumber) -> None:
        """Make a native write, which takes no latch, and wait for its acknowledgement."""
        write = self.client(node).put(key.encode(), value)
        assert write.outcome == OK, "the history went otherwise"

    @contextmanager
    def reads(self, *, own_copy: int = 0, quorum: int = 0) -> Iterator[None]:
        """Assert how the reader's commands read during the block."""
        counts = self.world.hosts[self.reader].redis.service.host.totals.reading_commands
        before = [*counts]
        yield
        assert [counts[0] - before[0], counts[1] - before[1]] == [quorum, own_copy]
