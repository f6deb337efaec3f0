"""The kinds of fault in a simulated cluster, and how each begins and ends.

Faults can overlap. The state at any instant is the union of the active faults, so ending one undoes
only its own effects.

- Network: shake, clog, cut, split, ring, swizzle, flap, client_cut.
- Regions: region_cut, session_move.
- Process: crash (power loss), kill, stop, pause, wipe, restore, duplicate.
- Topology: epoch, move, strangers.
- Disk: slow_disk, noisy_disks, fail_sync, full, stall, flip, garble, unreadable.
- Clock: clock, strobe.

tests/sim/world/atlas.py decides whether data may be damaged at the moment. Each fault has its own
random stream. tests/sim/workloads/generate.py chooses the times and targets of faults.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from kvnode.core.base.batch import Family
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.changes import AlterKeyspace, CreateKeyspace, DropKeyspace
from tests.sim.checks.story import Broken
from tests.sim.workloads.moves import Operator
from tests.sim.workloads.passing import EXTRA
from tests.sim.workloads.plan import Fault
from tests.sim.world.atlas import Atlas
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.disk import Image
from tests.sim.world.host import Host

Pair = tuple[int, int]
_TURNS, _TURN_US, _USES = 3, 2_000_000, 12
"""For an `epoch` fault: the number of creates and drops, their interval, and operations for
each.
"""
_EXTRA_N_MAX = 4
_HELD = "last ran at"
"""Part of the error with which a node exits when another process has used its identity."""
_OPERATOR_US = 2_000_000
"""The interval at which the simulated operator restarts nodes that have exited."""
_CHANGES = 4
"""The minimum number of state changes of an oscillating fault (two full cycles)."""
_COPY_LOOKS = 3
"""The number of consecutive checks in which a copied node may run alongside its original."""
_NAMING = frozenset(("node", "nodes", "pairs", "groups", "bridge", "order", "mend_order"))
"""The fault arguments that contain node numbers."""


class Faults:
    """Injects the faults of one run, and tracks those that are active."""

    def __init__(
        self, world: Cluster, clients: Sequence[Client], *, seed: int, is_unsafe: bool
    ) -> None:
        self.atlas = Atlas(world, is_unsafe=is_unsafe)
        self._world = world
        self._clients = clients
        self._seed = seed
        self._active: dict[str, Fault] = {}
        # The state that each active fault requires, by fault id.
        self._cuts: dict[str, set[Pair]] = {}
        self._client_cuts: dict[str, set[Pair]] = {}
        self._shakes: dict[str, dict[str, Any]] = {}
        self._down: dict[str, set[NodeNumber]] = {}
        self._paused: dict[str, set[NodeNumber]] = {}
        self._clocks: dict[str, tuple[NodeNumber, int]] = {}
        self._disks: dict[str, tuple[list[NodeNumber], str, int]] = {}
        self._images: dict[str, Image] = {}
        self.acted: Counter[str] = Counter()
        """The number of faults that had an effect, by kind."""
        self._beside: Counter[int] = Counter()
        """For each copied node, by slot, the consecutive checks that found its original running
        too.
        """
        self._usual: dict[Pair, tuple[tuple[int, int], float, float, float]] = {}
        """The settings of each link when no `shake` fault affects it."""
        self._turns_left = 0
        """The number of creates and drops that `epoch` faults have scheduled for later."""
        self._is_proposing: list[Callable[[], bool]] = []
        """For each create or drop that was proposed, whether its node is still working on it."""
        self.operator = Operator(world, self.atlas, self._start_dead)
        self._starts: Callable[[NodeNumber], bool] = lambda _: True
        world.later(_OPERATOR_US, self._look_after)

    def begin(self, fault: Fault) -> bool:
        """Begin a fault, and return whether it had an effect."""
        args = {k: self._present(v) if k in _NAMING else v for k, v in fault.args.items()}
        fault = replace(fault, args=args)
        self._active[fault.id] = fault
        chance = random.Random(f"{self._seed} {fault.id}")
        acts = KINDS[fault.kind](self, fault, fault.args, chance) is not False
        self._world.watch.conditional.has_faults |= acts
        if acts and fault.id not in self._images:  # a restore is counted when it ends
            self.acted[fault.kind] += 1
        if not acts or not fault.for_us:
            self._active.pop(fault.id)
            return acts
        self._world.later(fault.for_us, lambda: self.end(fault.id))
        return True

    def _present(self, named: Any) -> Any:
        """Resolve the node numbers in an argument, replacing each non-member with a member."""
        if isinstance(named, list):
            return [self._present(each) for each in named]
        hosts = self._world.hosts
        return named if named in hosts else [*hosts][named % len(hosts)]

    def end(self, name: str) -> None:
        """End a fault if it is active."""
        fault = self._active.pop(name, None)
        if fault is None:
            return
        wanted: list[dict[str, Any]] = [
            self._cuts, self._client_cuts, self._shakes, self._down, self._paused,
            self._clocks, self._disks,
        ]  # fmt: skip
        for each in wanted:
            each.pop(name, None)
        if name in self._images:
            self.acted[fault.kind] += self._put_back(fault.args["node"], self._images.pop(name))
        if fault.kind == "move":
            self.operator.resume()
        self._settle()

    def end_all(self) -> None:
        """End all faults, and start every node that is down."""
        self._starts = lambda _: True
        self._end_active()
        self._settle()
        self._start_dead()

    def _end_active(self) -> None:
        for name in list(self._active):
            self.end(name)
        for each in (self._cuts, self._client_cuts, self._shakes, self._clocks, self._disks):
            each.clear()
        self._world.network.unclog_all()

    def leave_only(self, core: Iterable[NodeNumber], *, is_cut: bool) -> None:
        """End all faults, then stop the nodes outside `core` or cut them off from it and
        clients.
        """
        nodes = frozenset(core)
        others = set(self._world.hosts) - nodes
        self._starts = lambda node: node in nodes or is_cut
        self._end_active()
        if is_cut:
            self._cuts["core"] = _both_ways(itertools.product(nodes, sorted(others)))
            numbers = range(len(self._clients))
            self._client_cuts["core"] = set(itertools.product(numbers, others))
        else:
            self._down["core"] = others
            for node in others:
                self._world.hosts[node].down()
        self._settle()
        self._start_dead()

    def set_clocks(self, nodes: Iterable[NodeNumber], ahead_ms: int, *, restart: bool) -> None:
        """Make the clocks of some nodes wrong until `heal_core`."""
        for node in nodes:
            self._clocks[f"core {node}"] = node, ahead_ms
            self._settle_clocks()
            if restart:
                self._world.hosts[node].end("killed")
                self._world.hosts[node].start()

    def heal_core(self) -> None:
        """End what `leave_only` began."""
        for each in (self._cuts, self._client_cuts, self._down):
            each.pop("core", None)
        self.end_all()
        self.operator.resume()

    def describe_pending(self) -> str:
        """Describe a topology change that the plan has yet to complete, or return "".

        The changes of an `epoch` fault continue for some seconds after the fault has ended.
        """
        if self._turns_left or any(is_proposing() for is_proposing in self._is_proposing):
            return f"keyspace {EXTRA} has yet to be created or dropped"
        return self.operator.describe_pending()

    # ---- applying the active faults ------------------------------------------------------------

    def _settle(self) -> None:
        self._settle_cuts()
        self._settle_clients()
        self._settle_links()
        self._settle_clocks()
        self._settle_disks()
        self._settle_nodes()

    def _settle_cuts(self) -> None:
        world, links = self._world, self._world.network.links
        wanted = set().union(*self._cuts.values())
        for a, b in itertools.combinations(sorted(world.hosts), 2):
            ways = ((a, b), (b, a))
            if any(links[way].is_cut and way not in wanted for way in ways):
                world.reconnect(a, b)
            for way in ways:
                if way in wanted and not links[way].is_cut:
                    world.cut(*way, one_way=True)

    def _settle_clients(self) -> None:
        wanted = set().union(*self._client_cuts.values())
        for number, client in enumerate(self._clients):
            for node in self._world.hosts:
                is_wanted = (number, node) in wanted
                if is_wanted and node not in client.cut_from:
                    client.cut(node)
                elif not is_wanted and node in client.cut_from:
                    client.reconnect(node)

    def _settle_links(self) -> None:
        for pair, link in self._world.network.links.items():
            if not self._world.hosts.keys() >= {*pair}:
                continue
            now = link.delay_us, link.drops, link.duplicates, link.reorders
            delay_us, drops, duplicates, reorders = self._usual.setdefault(pair, now)
            for args in self._shakes.values():
                if not _concerns(pair, args):
                    continue
                delay_us = max(delay_us, tuple(args.get("delay_us", delay_us)))
                drops = max(drops, args.get("drops", 0.0))
                duplicates = max(duplicates, args.get("duplicates", 0.0))
                reorders = args.get("reorders", reorders)
            link.delay_us, link.drops = delay_us, drops
            link.duplicates, link.reorders = duplicates, reorders

    def _settle_clocks(self) -> None:
        wanted = dict.fromkeys(self._world.hosts, 0)
        wanted.update(self._clocks.values())
        for node, ahead_ms in wanted.items():
            if self._world.hosts[node].ahead_ms != ahead_ms:
                self._world.hosts[node].set_clock(ahead_ms)

    def _settle_disks(self) -> None:
        usual = {"sync_us": 0, "noise_us": 0, "is_full": 0, "is_exhausted": 0, "is_stalled": 0}
        for node, host in self._world.hosts.items():
            wanted = dict(usual)
            for numbers, name, value in self._disks.values():
                if node in numbers:
                    wanted[name] = max(value, wanted[name])
            host.disk.sync_us = max(self._sync_us, wanted.pop("sync_us"))
            host.disk.noise_us = wanted.pop("noise_us")
            for name, value in wanted.items():
                setattr(host.disk, name, bool(value))

    _sync_us = 3_000

    def set_usual_sync(self, sync_us: int) -> None:
        """Set the duration of a flush when no fault slows it down."""
        self._sync_us = sync_us
        self._settle_disks()

    def _settle_nodes(self) -> None:
        paused = set().union(*self._paused.values())
        for node, host in self._world.hosts.items():
            if host.incarnation is not None and self._is_held_down(node):
                host.kill()
            elif host.incarnation is not None and (node in paused) != host.is_paused:
                (host.pause if node in paused else host.resume)()

    def _is_held_down(self, node: NodeNumber) -> bool:
        is_lost = node in self.operator.lost
        return is_lost or any(node in nodes for nodes in self._down.values())

    def _start_dead(self) -> None:
        for node, host in self._world.hosts.items():
            if host.incarnation is None and not self._is_held_down(node) and self._starts(node):
                is_held = _HELD in host.why_ended
                if is_held:
                    self._end_copies(node)
                host.start(is_restored=is_held)

    def _end_copies(self, node: NodeNumber) -> None:
        """Stop a node's copies before the node is restarted with the claim that they are gone."""
        for ghost in self._world.ghosts:
            if ghost.number == node:
                self._end_duplicate(ghost)

    def _look_after(self) -> None:
        """Run the periodic checks, and restart nodes that have exited by themselves."""
        self.atlas.look()
        self._check_copies()
        self._check_strangers()
        self._settle_cuts()  # a node that has joined since the last call may still be cut off
        self._start_dead()
        self._world.later(_OPERATOR_US, self._look_after)

    def _check_copies(self) -> None:
        """Assert that a copied node and its original do not both keep running for long while a
        third node can reach both.
        """
        for ghost in self._world.ghosts:
            beside = self._beside[ghost.slot] + 1 if self._is_beside(ghost) else 0
            self._beside[ghost.slot] = beside
            if beside > _COPY_LOOKS:
                text = f"seed {self._seed}: node {ghost.number} has two lives, on two machines"
                raise Broken("one-life-an-identity", text)

    def _is_beside(self, ghost: Host) -> bool:
        hosts, links = self._world.hosts, self._world.network.links
        here = hosts[ghost.number]
        if ghost.incarnation is None or here.incarnation is None or here.is_paused:
            return False
        others = [each for each in hosts.values() if each is not here]
        return any(
            not (links[here.slot, each.slot].is_cut or links[each.slot, here.slot].is_cut)
            for each in others
            if each.incarnation is not None and not each.is_paused
        )

    # ---- network ---------------------------------------------------------------------------

    def _shake(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Make links (of `nodes`, of `pairs`, or all) drop, duplicate, delay or reorder
        messages.
        """
        self._shakes[fault.id] = args
        self._settle_links()

    def _clog(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Make links hold all messages for a while, then deliver them."""
        for a, b in args["pairs"]:
            self._world.network.clog(a, b, fault.for_us)

    def _cut(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Cut links in both directions, or only from the first to the second node of each pair."""
        pairs = [(a, b) for a, b in args["pairs"]]
        self._cuts[fault.id] = set(pairs) if args.get("one_way") else _both_ways(pairs)
        self._settle_cuts()

    def _split(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Partition the network into groups. An optional `bridge` node still reaches all nodes."""
        bridge = args.get("bridge")
        groups = [[node for node in group if node != bridge] for group in args["groups"]]
        apart = itertools.combinations(groups, 2)
        pairs = itertools.chain.from_iterable(itertools.product(a, b) for a, b in apart)
        self._cuts[fault.id] = _both_ways(pairs)
        self._settle_cuts()

    def _ring(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Let each node reach only its two neighbours in `order`. No effect on three nodes."""
        order = args["order"]
        count = len(order)
        far = [
            (order[a], order[b])
            for a, b in itertools.combinations(range(count), 2)
            if b - a not in (1, count - 1)
        ]
        self._cuts[fault.id] = _both_ways(far)
        self._settle_cuts()
        return bool(far)

    def _swizzle(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Cut a node's links one by one, then restore them in a different order."""
        node = args["node"]
        others = [each for each in args["order"] if each != node]
        gap_us = _period_us(fault, args["gap_us"], least=2 * len(others))
        cuts: set[Pair] = self._cuts.setdefault(fault.id, set())
        for number, other in enumerate(others):
            self._step(fault, gap_us * number, cuts.update, _both_ways([(node, other)]))
        for number, other in enumerate(args["mend_order"]):
            at_us = gap_us * (len(others) + number)
            self._step(fault, at_us, cuts.difference_update, _both_ways([(node, other)]))

    def _flap(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Cut and restore links repeatedly."""
        pairs = [(a, b) for a, b in args["pairs"]]
        cut = set(pairs) if args.get("one_way") else _both_ways(pairs)
        cuts: set[Pair] = self._cuts.setdefault(fault.id, set())
        period_us = _period_us(fault, args["period_us"])
        for number in range(fault.for_us // period_us):
            change = cuts.difference_update if number % 2 else cuts.update
            self._step(fault, period_us * number, change, cut)

    def _step(self, fault: Fault, after_us: int, change: Any, pairs: set[Pair]) -> None:
        """Schedule a change to the links that a fault cuts, if the fault is still active then."""

        def act() -> None:
            if fault.id in self._active:
                change(pairs)
                self._settle_cuts()

        self._world.later(after_us, act)

    def _client_cut(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Cut some clients off from some nodes. Frames in flight are held."""
        pairs = itertools.product(args["clients"], args["nodes"])
        self._client_cuts[fault.id] = {(c, n) for c, n in pairs if c < len(self._clients)}
        self._settle_clients()

    def _client_hold(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Hold the requests or the replies of a node's command streams. With `resets`, they are
        lost in the end, and the connections break.
        """
        sockets, way = self._world.sockets, (args["node"], args["way"])

        def release() -> None:
            if args["resets"]:
                sockets.reset(args["node"])
            sockets.hold(sockets.held - {way})

        sockets.hold(sockets.held | {way})
        self._world.later(fault.for_us, release)

    def _region_cut(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Cut the links that lead into a region, out of it, or both."""
        inside = self._world.nodes_in(args["region"])
        out = set(itertools.product(inside, self._world.hosts.keys() - {*inside}))
        both = _both_ways(out)
        self._cuts[fault.id] = {"out": out, "in": both - out, "both": both}[args["ways"]]
        self._settle_cuts()

    def _session_move(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Move a client to a region, if that exists."""
        if not self._world.nodes_in(args["region"]):
            return False
        client = self._clients[args["client"]]
        client.follow(self._world.topology.epoch)
        client.move_to(args["region"])
        return True

    # ---- processes -------------------------------------------------------------------------

    def _crash(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Cut the power of several nodes at once, and restart them when the fault ends."""
        for node in args["nodes"]:
            if self._world.hosts[node].incarnation is not None:
                self._world.hosts[node].kill(keeps=args.get("keeps", True))
        self._stay_down(fault, args["nodes"])

    def _kill(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Processes are killed (-9), and started later."""
        for node in args["nodes"]:
            if self._world.hosts[node].incarnation is not None:
                self._world.hosts[node].end("killed")
        self._stay_down(fault, args["nodes"])

    def _stop(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Nodes are stopped cleanly, and started later."""
        for node in args["nodes"]:
            host = self._world.hosts[node]
            if host.incarnation is not None and not host.is_paused:
                host.stop()
        self._stay_down(fault, args["nodes"])

    def _stay_down(self, fault: Fault, nodes: Iterable[NodeNumber]) -> None:
        if fault.for_us:
            self._down[fault.id] = set(nodes)
            self._world.later(fault.for_us + 1, self._start_dead)
        else:
            self._start_dead()

    def _pause(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Pause processes, as SIGSTOP does."""
        self._paused[fault.id] = set(args["nodes"])
        self._settle_nodes()

    def _wipe(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Wipe a node's disk, and restart the node empty with the same id."""
        host = self._world.hosts[args["node"]]
        if not self.atlas.may_damage(host.number):
            return False
        self.atlas.on_damage(host.number)
        if host.incarnation is not None:
            host.kill()
        host.wipe()
        self._stay_down(fault, [host.number])
        return True

    def _restore(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Snapshot a node's disk now, and restore the snapshot when the fault ends.

        The node restarts just after the snapshot, unless `restarts` is false.
        """
        host = self._world.hosts[args["node"]]
        self._images[fault.id] = host.disk.image()
        if host.incarnation is not None and args.get("restarts", True):
            host.end("to be started anew")
        self._start_dead()

    def _put_back(self, node: NodeNumber, image: Image) -> bool:
        if not self.atlas.may_damage(node):
            return False
        self.atlas.on_damage(node)
        host = self._world.hosts[node]
        if host.incarnation is not None:
            host.kill()
        host.restore(image)
        self._start_dead()
        return True

    def _duplicate(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Start a copy of a node's data directory on another machine.

        The process that started later must exit. With `stays`, the simulator does not kill the copy
        when the fault ends.
        """
        host = self._world.hosts[args["node"]]
        if not self.atlas.may_damage(host.number):
            return False
        # peers may accept the copy, and writes sent to it are lost when it exits
        self.atlas.on_damage(host.number)
        ghost = self._world.copy_identity(host.number)
        if not args.get("stays"):
            self._world.later(max(fault.for_us, 1), lambda: self._end_duplicate(ghost))
        return True

    def _end_duplicate(self, ghost: Host) -> None:
        if ghost.incarnation is not None:
            ghost.kill()

    def _strangers(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Start nodes that were only added to cluster.toml, optionally cut off from the members."""
        world = self._world
        if world.strangers:
            return False
        for stranger in world.add_strangers(args["count"]):
            for host in world.hosts.values():
                for way in ((stranger.slot, host.slot), (host.slot, stranger.slot)):
                    world.network.links[way].is_cut = args["is_cut"]
        return True

    def _check_strangers(self) -> None:
        """Assert that no node serves clients without being a member."""
        for stranger in self._world.strangers.values():
            if stranger.local is not None and not stranger.local.topology.is_planned:
                text = f"seed {self._seed}: node {stranger.number} serves, and is no member"
                raise Broken("one-cluster", text)

    def _epoch(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Alternately create and drop a keyspace through one node, a few times.

        Half of the time its n is changed in between, which may still be in progress at the drop.
        """
        node = args["node"]
        self._turns_left += _TURNS
        for at in range(_TURNS):
            change_id = b"%b %d" % (fault.id.encode(), at)
            self._world.after(at * _TURN_US, self._turn_over, node, change_id)
            if chance.random() < 0.5:
                self._world.after(at * _TURN_US + chance.randrange(_TURN_US), self._alter, chance)

    def _alter(self, chance: random.Random) -> None:
        """Change the temporary keyspace's n, unless the cluster is in the healing phase."""
        if not self.operator.goes_on:
            self.operator.request_change(
                chance, AlterKeyspace(EXTRA, {"n": chance.randint(1, _EXTRA_N_MAX)})
            )

    def _turn_over(self, node: NodeNumber, change_id: bytes) -> None:
        """Create the temporary keyspace, or drop it if it exists, and schedule operations on it."""
        self._turns_left -= 1
        host = self._world.hosts[node]
        local, proposer = host.local, host.incarnation
        is_there = local is not None and local.topology.keyspace(EXTRA) is not None
        settings = {"sloppy": self._world.chance("new keyspaces").random() < 0.5}
        change = DropKeyspace(EXTRA) if is_there else CreateKeyspace(EXTRA, settings)
        outcomes = self._world.change(node, change_id, change)
        if proposer is not None:
            self._is_proposing.append(lambda: host.incarnation is proposer and not outcomes)
        self._world.passing.use(_USES)

    def _move(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Change the membership as an operator would. A paused move resumes when the fault ends."""
        return self.operator.begin(args["what"], args, chance)

    # ---- disks -----------------------------------------------------------------------------

    def _slow_disk(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Flushes take longer."""
        self._disks[fault.id] = [args["node"]], "sync_us", args["sync_us"]
        self._settle_disks()

    def _noisy_disks(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Add a random delay to each flush on several nodes, as on a shared disk."""
        self._disks[fault.id] = args["nodes"], "noise_us", args["noise_us"]
        self._settle_disks()

    def _full(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Fill a disk, either up to the watermark or completely."""
        name = "is_exhausted" if args.get("is_exhausted") else "is_full"
        self._disks[fault.id] = [args["node"]], name, 1
        self._settle_disks()

    def _stall(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Simulate a write stall in the storage engine."""
        self._disks[fault.id] = [args["node"]], "is_stalled", 1
        self._settle_disks()

    def _fail_sync(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Make the next flush fail. The node exits, and is restarted later."""
        self._world.hosts[args["node"]].disk.fails_next_sync = True

    def _flip(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Flip bits in one disk's durable data. With `restarts`, also restart the node."""
        host = self._world.hosts[args["node"]]
        if not self.atlas.may_damage(host.number):
            return False
        for _ in range(args["count"]):
            self.atlas.on_damage(host.number, host.disk.flip(chance))
        if args.get("restarts") and host.incarnation is not None:
            host.end("to be started anew")
            self._stay_down(fault, [host.number])
        return True

    def _garble(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Flip a bit of one record without failing a block checksum."""
        host = self._world.hosts[args["node"]]
        names = self._records_to_damage(host)
        if names:
            name = chance.choice(names)
            size = len(host.disk.spaces.families[Family.RECORDS][name])
            host.disk.garble(Family.RECORDS, name, chance.randrange(size))
            self.atlas.on_damage(host.number, (Family.RECORDS, name))
        return bool(names)

    def _unreadable(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> bool:
        """Make some records on one disk unreadable."""
        host = self._world.hosts[args["node"]]
        names = self._records_to_damage(host)
        if names:
            for name in chance.sample(names, min(args["count"], len(names))):
                host.disk.unreadable(Family.RECORDS, name)
            self.atlas.on_damage(host.number)
        return bool(names)

    def _records_to_damage(self, host: Host) -> list[bytes]:
        """Return the keys of the records that a fault may damage on a disk.

        There are none if the atlas forbids damage, or while a turn that has read them is stalled.
        """
        if not self.atlas.may_damage(host.number) or host.is_stalled:
            return []
        return list(host.disk.spaces.families[Family.RECORDS])

    # ---- clocks ----------------------------------------------------------------------------

    def _clock(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """A node's clock is wrong, from now on or until the fault ends."""
        self._clocks[fault.id] = args["node"], args["ahead_ms"]
        self._settle_clocks()

    def _strobe(self, fault: Fault, args: dict[str, Any], chance: random.Random) -> None:
        """Make a node's clock jump back and forth repeatedly."""
        node, period_us = args["node"], _period_us(fault, args["period_us"])

        def jump(ahead_ms: int) -> None:
            if fault.id in self._active:
                self._clocks[fault.id] = node, ahead_ms
                self._settle_clocks()

        for number in range(fault.for_us // period_us):
            ahead_ms = 0 if number % 2 else args["ahead_ms"]
            self._world.later(period_us * number, lambda ahead_ms=ahead_ms: jump(ahead_ms))  # type: ignore[misc]


def _period_us(fault: Fault, wanted_us: int, *, least: int = _CHANGES) -> int:
    """Return a period short enough for the fault to change state at least `least` times."""
    return max(1, min(wanted_us, fault.for_us // least))


def _both_ways(pairs: Iterable[Pair]) -> set[Pair]:
    return {way for a, b in pairs if a != b for way in ((a, b), (b, a))}


def _concerns(pair: Pair, args: dict[str, Any]) -> bool:
    if "pairs" in args:
        return list(pair) in args["pairs"]
    return "nodes" not in args or pair[0] in args["nodes"] or pair[1] in args["nodes"]


Begin = Callable[[Faults, Fault, dict[str, Any], random.Random], bool | None]

KINDS: dict[str, Begin] = {
    "shake": Faults._shake,
    "clog": Faults._clog,
    "cut": Faults._cut,
    "split": Faults._split,
    "ring": Faults._ring,
    "swizzle": Faults._swizzle,
    "flap": Faults._flap,
    "client_cut": Faults._client_cut,
    "client_hold": Faults._client_hold,
    "region_cut": Faults._region_cut,
    "session_move": Faults._session_move,
    "crash": Faults._crash,
    "kill": Faults._kill,
    "stop": Faults._stop,
    "pause": Faults._pause,
    "wipe": Faults._wipe,
    "restore": Faults._restore,
    "duplicate": Faults._duplicate,
    "epoch": Faults._epoch,
    "move": Faults._move,
    "strangers": Faults._strangers,
    "slow_disk": Faults._slow_disk,
    "noisy_disks": Faults._noisy_disks,
    "full": Faults._full,
    "stall": Faults._stall,
    "fail_sync": Faults._fail_sync,
    "flip": Faults._flip,
    "garble": Faults._garble,
    "unreadable": Faults._unreadable,
    "clock": Faults._clock,
    "strobe": Faults._strobe,
}
