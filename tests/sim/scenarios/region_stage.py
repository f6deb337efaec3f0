"""A stage with the regions eu and us, which hold three replicas each of a `local` keyspace."""

from __future__ import annotations

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.types import Consistency, Keyspace, Resolve
from kvnode.core.settings import Limits
from tests.sim.checks.healing import end_well
from tests.sim.checks.history import OK, Read
from tests.sim.scenarios.stage import SECOND_US, Stage
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

KEY = b"k"


class RegionStage(Stage):
    """`eu` and `us` are the key's replicas, and `spare` are the other nodes of eu."""

    def __init__(
        self, seed: int, *, spare: int = 0, sloppy: bool = False, feed_s: int = 0, **limits: int
    ) -> None:
        how = {"consistency": Consistency.LOCAL, "resolve": Resolve.NEWEST, "sloppy": sloppy}
        world = Cluster(
            seed,
            nodes=6 + spare,
            keyspace=Keyspace(name="default", n=6, r=4, w=4, feed_s=feed_s, **how),
            limits=Limits(**limits),
            regions=(("eu", 3 + spare, 3), ("us", 3, 3)),
            distance_us=40_000,
        )
        super().__init__(world, encode_key("default", KEY))
        self.us, self.spare = world.nodes_in("us"), self.nodes[6:]
        self.eu = [node for node in self.nodes[:6] if node not in self.us]
        self.until(world.are_owners_equal)
        self.run(1)

    def client(self, *nodes: NodeNumber, lag_ms: int = 0) -> Client:
        """Return a new client that reaches only these nodes, in the region of the first."""
        client = super().client(*nodes, lag_ms=lag_ms)
        client.move_to(self.world.regions[nodes[0]])
        return client

    def put(self, node: NodeNumber, value: bytes | None, key: bytes = KEY) -> None:
        """Write through a node, which must succeed."""
        assert self.client(node).put(key, value).outcome == OK

    def get(self, node: NodeNumber, key: bytes = KEY) -> Read:
        """Read through a node, in a new session. The checker judges the result."""
        return self.client(node).get(key, timeout_us=SECOND_US)

    def put_on_two(self) -> None:
        """Write a value that only the first two replicas of eu receive, and leave them cut off."""
        self.separate(self.eu[:2])
        self.put(self.eu[0], b"new")

    def leave_out(self, *nodes: NodeNumber) -> None:
        """Restore all links except those between these nodes and the others."""
        self.world.heal()
        self.separate(nodes)

    def check(self, value: bytes | None) -> None:
        """Heal the cluster, check every invariant, and read the value in both regions."""
        self.heal()
        end_well(self.world, [("default", KEY)])
        for region in ("eu", "us"):
            read = self.get(self.world.nodes_in(region)[0])
            assert (read.outcome, read.value) == (OK, value)
