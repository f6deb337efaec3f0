"""Workers on every simulated node that take and release latches, while faults come and go.

The checks:
- latch-exclusion: conflicting holds never overlap, except as `lost-latch` in the guarantees allows.
- latch-progress: no hold waits for long, so there is neither deadlock nor starvation.
- latch-leak: every table is empty once the workers have stopped.
"""

from functools import partial

from kvnode.core.requests.latches.table import EXCLUSIVE
from kvnode.core.ring.topology import Keyspace
from kvproto.formats.token import token
from tests.sim.checks.story import Broken
from tests.sim.world.cluster import Cluster

SECOND_US = 1_000_000
LONGEST_WAIT_US = 4 * SECOND_US
_NAMES = [token("default", b"%d" % number) for number in range(5)]
_SHARED = 1


class LatchWorkload:
    def __init__(self, seed, nodes, regions=(), **settings):
        keyspace = Keyspace(name="default", **settings)
        self.world = Cluster(seed, nodes=nodes, keyspace=keyspace, regions=regions)
        self.longest_wait_us = LONGEST_WAIT_US
        if regions and keyspace.consistency != "local":  # A remote holder is given up later.
            self.longest_wait_us += 2_000 * self.world.limits.remote_silence_ms
        self.random = self.world.chance("latches")
        self.waiting, self.running = {}, {}
        """By hold, its node and the time at which it was requested."""
        self.frozen_until = dict.fromkeys(self.world.hosts, -1)
        self.grants, self.is_over = 0, False
        self.world.run(SECOND_US // 2)
        for node in self.world.hosts:
            self._start_workers(node)

    def run(self):
        """Inject each kind of fault once, and then check that nothing is left."""
        faults = [self._reset, self._cut, self._suspect, self._stall, self._freeze, self._kill]
        self._pass(5)
        for fault in self.random.sample(faults, len(faults)):
            fault(*self.random.sample(sorted(self.world.hosts), 2))
            self._pass(1)
        self.is_over = True
        self._pass(5)
        for node, host in self.world.hosts.items():
            if host.incarnation.latches.holds or not host.incarnation.latches.table.is_empty:
                raise Broken("latch-leak", f"node {node} still has latches")

    def _pass(self, seconds):
        self.world.run(int(seconds * SECOND_US))
        for node, since in self.waiting.values():
            self._check_wait(node, since)

    def _check_wait(self, node, since):
        if self.world.now_us - max(since, self.frozen_until[node]) > self.longest_wait_us:
            raise Broken("latch-progress", f"a hold of node {node} has waited since {since}")

    # ---- faults ----------------------------------------------------------------------------

    def _reset(self, node, peer):
        host = self.world.hosts[node]
        host.soon(partial(host.transport.reset, peer))

    def _cut(self, node, peer):
        self.world.cut(node, peer, one_way=self.random.random() < 0.5)
        self._pass(3)
        self.world.heal()

    def _suspect(self, node, peer):
        self.world.network.clog(node, peer, SECOND_US // 2)

    def _stall(self, node, _, seconds=0.5):
        self.world.hosts[node].pause()
        self._pass(seconds)
        self.world.hosts[node].resume()

    def _freeze(self, node, peer):
        self.frozen_until[node] = self.world.now_us + 5 * SECOND_US
        self._stall(node, peer, 5)

    def _kill(self, node, _):
        for hold in self.world.hosts[node].incarnation.latches.holds:
            self.waiting.pop(hold, None)
            self.running.pop(hold, None)
        self.world.hosts[node].end("killed")
        self._pass(self.random.uniform(0.1, 1))
        self.world.hosts[node].start()
        self._start_workers(node)

    # ---- workers ---------------------------------------------------------------------------

    def _start_workers(self, node):
        # Regions double the nodes and the replicas, so their nodes have only one worker each.
        for writes in (True,) if self.world.born.regions else (True, False, False):
            self.world.hosts[node].later(0, partial(self._begin, node, writes))

    def _begin(self, node, writes):
        if self.is_over:
            return
        names = self.random.sample(_NAMES, self.random.randint(1, 4))
        wanted = {"default": dict.fromkeys(names, EXCLUSIVE if writes else _SHARED)}
        hold = self.world.hosts[node].incarnation.latches.acquire(wanted)
        self.waiting[hold] = node, self.world.now_us
        hold.on_granted = partial(self._enter, hold, writes)
        if hold.is_granted:
            hold.on_granted()

    def _enter(self, hold, writes):
        node, since = self.waiting.pop(hold)
        self._check_wait(node, since)
        self.grants += 1
        if not hold.lacks_majority and since > self.frozen_until[node]:
            for other, (there, began) in self.running.items():
                regions = self.world.regions
                if self.world.keyspace.consistency == "local" and regions[node] != regions[there]:
                    continue
                if began > self.frozen_until[there] and _conflict(hold, other):
                    raise Broken("latch-exclusion", f"holds of nodes {node} and {there} overlap")
            self.running[hold] = node, since
        leave = partial(self._leave, node, hold, writes)
        self.world.hosts[node].later(self.random.randrange(40_000), leave)

    def _leave(self, node, hold, writes):
        self.running.pop(hold, None)
        self.world.hosts[node].incarnation.latches.release(hold)
        self._begin(node, writes)


def _conflict(hold, other):
    ours, theirs = hold.wanted["default"], other.wanted["default"]
    return any(EXCLUSIVE in (ours[name], theirs[name]) for name in ours.keys() & theirs.keys())
