"""A plan: the nodes, clients, operations and faults of one simulated run, as data.

Items have stable ids ("o17", "f3"). Each uses its own random stream while it runs, so removing one
item does not change the others.

Invariants:
- `Plan.from_json(plan.to_json()) == plan`.
- A plan and the code fully determine a run.

tests/sim/workloads/generate.py generates plans, and tests/sim/run.py runs them.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from kvnode.core.ring.topology import Durability, Evict, Keyspace, Resolve
from kvnode.core.ring.types import Consistency

FORMAT = 1
Layout = tuple[tuple[str, int, int], ...]
"""The name, nodes and replicas of each region. Nodes are numbered in this order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientPlan:
    """The settings of one client session."""

    region: str = ""
    lag_ms: int = 0
    """How far the client's estimate of the cluster's time is behind, until a response corrects
    it.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """One client call. It starts at its scheduled time even if earlier calls are still in
    flight.
    """

    id: str
    at_us: int
    client: int
    """The index of its client in the plan."""
    kind: str
    """See tests/sim/workloads/operations.py."""
    keyspace: str
    key: str
    beside: tuple[str, ...] = ()
    """The other keys of a multi-key call."""
    ttl_ms: int = 0
    """A put's TTL, or 0 for the keyspace's default."""
    at: int = 0
    """The node that receives the first attempt, or 0 to let the client choose."""
    r: int = 0
    """The read quorum, or 0 for the keyspace's."""
    w: int = 0
    consistency: str = ""
    """The level of a plain get, put, delete or scan, or "" for the keyspace's."""
    explain: bool = False
    """Whether a read requests an explanation."""
    size: int = 0
    """The bytes of padding after the id in a put's value."""
    timeout_ms: int = 5_000
    is_exclusive: bool = False
    """Whether a conditional call declares that its key gets no plain writes."""
    commands: tuple[str, ...] = ()
    """The Redis commands of a pipeline, each with spaces between its words."""

    @property
    def value(self) -> bytes:
        """The value that a put writes, which is unique in the plan."""
        return self.id.encode() + b"." * self.size


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One fault, with its start time and duration."""

    id: str
    at_us: int
    kind: str
    """See tests/sim/world/faults.py."""
    args: dict[str, Any] = field(default_factory=dict)
    """The kind's arguments (nodes, probabilities, times), as JSON values."""
    for_us: int = 0
    """The duration, or 0 if the fault never ends or is instantaneous."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """One run. All times are microseconds since its start."""

    seed: int
    nodes: int
    regions: Layout = ()
    racks: str = ""
    """One letter for each node's rack. The sequence repeats for nodes that join later."""
    distance_us: int = 0
    """The further delay of a frame between two regions."""
    keyspaces: tuple[Keyspace, ...]
    limits: dict[str, float] = field(default_factory=dict)
    """The fields of `kvnode.core.settings.Limits` that differ from their defaults."""
    knobs: dict[str, float] = field(default_factory=dict)
    """The other settings that differ from their defaults; see tests/sim/workloads/knobs.py."""
    clients: tuple[ClientPlan, ...]
    operations: tuple[Operation, ...]
    faults: tuple[Fault, ...]
    safety_us: int
    """The length of the safety phase, in which faults are injected."""
    liveness_us: int
    """The length of the liveness phase, in which only `core` is healthy. 0 skips the phase."""
    core: tuple[int, ...] = ()
    """Nodes that serve in the liveness phase; all others are down, or cut off."""
    core_is_cut: bool = False
    """Whether the nodes outside `core` keep running, cut off from it, instead of being down."""
    wrong_clocks: tuple[int, ...] = ()
    """The nodes of `core` whose clocks jump in the liveness phase. They remain replicas."""
    wrong_ahead_ms: int = 0
    """How far those clocks jump."""
    wrong_restart: bool = False
    """Whether those nodes restart with their wrong clocks."""
    sickness: str = ""
    """How the one node outside `core` half works in the liveness phase, instead of being down.
    See tests/sim/world/sickness.py.
    """
    has_single_faults: bool = False
    """Whether each fault waits for the one before; see tests/sim/world/single_faults.py."""
    is_ungrouped: bool = False
    """Whether each region starts as one group, as in a cluster that an older version created."""
    drains: bool = False
    """Whether a member is drained at the end, without concurrent writes."""
    is_unsafe: bool = False
    """Whether faults may damage all copies of a record at once, so that data loss is no bug."""
    comment: str = ""
    """For a saved plan, the bug that it found."""

    def without(self, names: Iterable[str]) -> Plan:
        """Return the plan without the items that have these ids."""
        gone = frozenset(names)
        return self._filtered(lambda name: name not in gone)

    def only(self, names: Iterable[str]) -> Plan:
        """Return the plan with only the items that have these ids."""
        kept = frozenset(names)
        return self._filtered(lambda name: name in kept)

    def items(self) -> list[str]:
        """Return the ids of all items, operations first."""
        operations = [item.id for item in self.operations]
        return operations + [fault.id for fault in self.faults]

    def to_json(self) -> str:
        """Return the plan as JSON, one item per line."""
        data = {"format": FORMAT, **asdict(self)}
        if not self.wrong_clocks:
            del data["wrong_clocks"], data["wrong_ahead_ms"], data["wrong_restart"]
        if not self.sickness:
            del data["sickness"]
        if not self.has_single_faults:
            del data["has_single_faults"]
        if not self.racks:
            del data["racks"]
        if not self.is_ungrouped:
            del data["is_ungrouped"]
        for keyspace in data["keyspaces"]:
            for name in (
                "generation",
                "other",
                "stage",
                "since",
                "flushed",
                "feed_since",
            ):  # run-time state is not part of a plan
                del keyspace[name]
        operations = [_compact(item, Operation) for item in data.pop("operations")]
        faults = [_compact(item, Fault) for item in data.pop("faults")]
        head = json.dumps(data, indent=1)[:-2]
        return f'{head},\n "operations": {_lines(operations)},\n "faults": {_lines(faults)}\n}}\n'

    @classmethod
    def from_json(cls, text: str) -> Plan:
        """Parse the output of `to_json`, raising ValueError if it is not a valid plan."""
        data = json.loads(text)
        if not isinstance(data, dict) or data.pop("format", None) != FORMAT:
            raise ValueError(f"not a plan of format {FORMAT}")
        try:
            return cls(
                keyspaces=tuple(_keyspace(each) for each in data.pop("keyspaces")),
                clients=tuple(ClientPlan(**each) for each in data.pop("clients")),
                operations=tuple(_operation(**each) for each in data.pop("operations")),
                faults=tuple(Fault(**each) for each in data.pop("faults")),
                regions=tuple(map(tuple, data.pop("regions", ()))),
                core=tuple(data.pop("core")),
                wrong_clocks=tuple(data.pop("wrong_clocks", ())),
                **data,
            )
        except (KeyError, TypeError) as exc:
            raise ValueError(f"not a plan: {exc}") from exc

    def _filtered(self, keeps: Any) -> Plan:
        return replace(
            self,
            operations=tuple(item for item in self.operations if keeps(item.id)),
            faults=tuple(item for item in self.faults if keeps(item.id)),
        )


def rack_of(number: int, racks: str) -> str:
    """Return the rack in which a node starts, given `Plan.racks`."""
    return racks and racks[(number - 1) % len(racks)]


def _lines(items: list[dict[str, Any]]) -> str:
    return "[\n  " + ",\n  ".join(map(json.dumps, items)) + "\n ]" if items else "[]"


def _compact(item: dict[str, Any], kind: type) -> dict[str, Any]:
    """Omit the fields that have their default values."""
    usual = {name: each.default for name, each in kind.__dataclass_fields__.items()}  # type: ignore[attr-defined]
    return {k: v for k, v in item.items() if v != usual[k] and v != {}}


def _operation(
    *, beside: Iterable[str] = (), commands: Iterable[str] = (), **data: Any
) -> Operation:
    return Operation(beside=tuple(beside), commands=tuple(commands), **data)


def _keyspace(data: dict[str, Any]) -> Keyspace:
    resolve, durability = Resolve(data.pop("resolve")), Durability(data.pop("durability"))
    evict = Evict(data.pop("evict", Evict.NONE))
    data["consistency"] = Consistency(data.get("consistency", Consistency.GLOBAL))
    return Keyspace(**data, resolve=resolve, durability=durability, evict=evict)
