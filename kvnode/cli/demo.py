"""`kvnode demo`: follows one key through failures on a temporary cluster of real nodes.

This is also an example of a chaos test. Each step injects a fault with kvclient.testing, waits for
a condition instead of sleeping, and fails unless the nodes hold what the step claims.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from kvclient import Client, Confidence
from kvclient.testing import Cluster
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.errors import CommandError
from kvproto.formats.token import partition_of, token

KEY = "cart:48"
WAIT_S = 20.0
SETTINGS = """
[limits]
# Background jobs must not repair the key or settle its conflict before the demo has shown it.
exchange_grace_ms = 60000
settle_after_ms = 600000
# On a busy machine, a slow node must not be taken for a dead one, or be left out of a read.
silence_ms = 60000
failover_ms = 60000
widen_after_ms = 60000
hedge_share = 0
repair_wait_ms = 10000
"""

say = partial(print, flush=True)


def demo(_: Arguments) -> int:
    """Run all steps on a new cluster, which is removed however they end."""
    interrupts.run_in_foreground()
    began = time.monotonic()
    say("Starting 4 temporary nodes, with background repair and failure timeouts delayed.")
    with Cluster(4, settings=SETTINGS) as cluster, cluster.client(timeout=30, session=False) as db:
        steps = Demo(cluster, db)
        steps.ring()
        steps.quorum_write()
        steps.hinted_handoff()
        steps.read_repair()
        steps.majority()
    took = terminal.seconds(time.monotonic() - began)
    say(f"\nAll 5 steps passed in {took}. The cluster has been removed.")
    return 0


class Demo:
    """The steps of the demo, in order. The key's last replica suffers all the faults."""

    def __init__(self, cluster: Cluster, db: Client) -> None:
        self.cluster, self.db = cluster, db
        self.partition = partition_of(token("default", KEY.encode()), db.topology.partition_bits)
        ids = {member.number: member.id for member in db.topology.members}
        self.replicas = sorted(ids[number] for number in db.topology.walks[self.partition][:3])
        (self.fallback,) = set(cluster.ids) - set(self.replicas)
        self.coordinator, self.victim = cluster.via(self.replicas[0]), self.replicas[-1]

    def ring(self) -> None:
        """Show the key's place on the ring."""
        say(f"\n1. Ring: {KEY} is in partition {self.partition} of {self.db.topology.partitions}.")
        self.show(f"It has three replicas, and the fallback {self.fallback}.", "-", "-", "-")

    def quorum_write(self) -> None:
        """Write to all replicas, and wait for two."""
        say("\n2. Quorum: a put goes to all three replicas, and waits for two.")
        acked_by = set(self.coordinator.put(KEY, b"apple").acked_by)
        expect("the write quorum", len(acked_by & set(self.replicas)) >= 2, True)
        self.show("Put apple.", "apple", "apple", "apple")

    def hinted_handoff(self) -> None:
        """Write while a replica is dead, and see the fallback deliver the write."""
        say("\n3. Hinted handoff: the fallback keeps the writes that a dead replica misses.")
        self.cluster.kill(self.victim)
        self.coordinator.put(KEY, b"fig", w=3)  # The third acknowledgement is for the hint.
        self.show(f"Kill {self.victim}, and put fig (w=3).", "fig", "fig", "(down)", hints=1)
        self.cluster.start(self.victim)
        self.cluster.wait_linked()
        self.show(f"Start {self.victim}, which receives the hint.", "fig", "fig", "fig")

    def read_repair(self) -> None:
        """Lose a write on its way to one replica, and repair that replica with a read."""
        say("\n4. Read repair: a get updates the stale replicas that it finds.")
        self.cluster.isolate(self.victim)
        self.coordinator.put(KEY, b"lime")
        self.show(f"Cut off {self.victim}, and put lime.", "lime", "lime", "fig")
        self.cluster.heal()
        self.cluster.wait_linked()
        # Just after a reconnection, even `state` would repair the replica, so this get comes first.
        read = self.db.get_record(KEY, r=3, explain=True)
        assert read is not None and read.explain is not None
        expect("the read repair", (read.value, read.explain.repaired), (b"lime", (self.victim,)))
        self.show(f"Reconnect. A get with r=3 repairs {self.victim}.", "lime", "lime", "lime")

    def majority(self) -> None:
        """Replace the same version on both sides of a network partition, and count the votes."""
        say("\n5. Conflict: of two concurrent puts, the one that most replicas accepted wins.")
        seen = self.db.get_record(KEY, r=3)
        assert seen is not None
        self.cluster.isolate(self.victim)
        self.coordinator.put(KEY, b"pear", context=seen.context)
        self.show(f"Cut off {self.victim}, and replace lime with pear.", "pear", "pear", "lime")
        self.cluster.via(self.victim).put(KEY, b"plum", context=seen.context, w=1)
        self.show(f"Via {self.victim}, replace lime with plum (w=1).", "pear", "pear", "plum")
        self.cluster.heal()
        self.cluster.wait_linked()
        read = self.db.get_record(KEY, r=3, explain=True)
        assert read is not None and read.explain is not None
        expect("the winner", (read.value, read.confidence), (b"pear", Confidence.VOTED))
        say(f"   Reconnect. A get returns pear, although plum is newer ({read.explain.rule}).")
        wanted = [f"pear and plum, and voted for {vote}" for vote in ("pear", "pear", "plum")]
        found = wait_for("the votes", self.votes, wanted)
        for node, held in zip(self.replicas, found, strict=True):
            say(f"   {node} holds {held}.")

    def show(self, action: str, *values: str, hints: int = 0) -> None:
        """Wait until the replicas hold `values` and the fallback `hints`, and print their state."""
        found = wait_for(f'the nodes after "{action}"', self.state, [*values, f"hints={hints}"])
        cells = zip((*self.replicas, self.fallback), found, strict=True)
        say(f"   {action:<45}", *(f"{node}: {held:<7}" for node, held in cells))

    def state(self) -> list[str]:
        """Read the value through each replica with r=1, and count the fallback's hints."""
        values = [
            self.cluster.via(node).get(KEY, r=1) if self.cluster.pid(node) else b"(down)"
            for node in self.replicas
        ]
        ledgers = self.db.hints()[self.fallback]
        hints = "?" if ledgers is None else sum(each.pending for each in ledgers)
        return [*((value or b"-").decode() for value in values), f"hints={hints}"]

    def votes(self) -> list[str]:
        """Read each replica's versions and vote."""
        read = self.db.get_record(KEY, r=3, explain=True)
        assert read is not None and read.explain is not None
        values = {each.dot: (each.value or b"-").decode() for each in read.siblings}
        return [
            " and ".join(sorted(values.get(dot, dot) for dot in replica.versions))
            + f", and voted for {values.get(replica.vote, 'nothing')}"
            for replica in sorted(read.explain.replicas, key=lambda each: each.node)
        ]


def wait_for(what: str, read: Callable[[], list[str]], wanted: list[str]) -> list[str]:
    """Return the result of `read` once it is the wanted one, or fail after `WAIT_S`."""
    deadline = time.monotonic() + WAIT_S
    while (found := read()) != wanted and time.monotonic() < deadline:
        time.sleep(0.02)
    expect(what, found, wanted)
    return found


def expect(what: str, found: object, wanted: object) -> None:
    """Fail the demo unless `found` equals `wanted`."""
    if found != wanted:
        raise CommandError(f"the demo failed to confirm {what}: expected {wanted}, found {found}")
