"""Draws the ring as concentric circles of characters, and each node's share as a bar.

The outer circle shows the first replica of each partition, the next one the second, and so on. The
hash space runs clockwise from the top. A star outside the circles marks a partition that is moving.

Each node has its own character as well as its own colour, so the picture also works without
colours. Shares are computed over all partitions, even if the picture shows only some of them.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

from kvclient._admin.transfers import Transfers, transfers_of
from kvnode.cli import terminal
from kvproto import kv_pb2

MARKS = "123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
_COLOURS = (
    "bright_cyan", "bright_yellow", "bright_magenta", "bright_green", "bright_red",
    "bright_blue", "white", "cyan", "yellow", "magenta", "green", "red", "blue",
)  # fmt: skip
_OUTER = 10
"""The radius of the outer circle, in text rows. A character cell is half as wide as it is high."""
_AROUND = 2
"""The distance in rows from the outer circle to the stars that mark moving partitions."""
_MOVES = "*"
_BAR = 30
_DEEPEST = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Ring:
    """The assignment of partitions to nodes, reduced to what the picture needs."""

    name: str
    epoch: int
    nodes: tuple[str, ...]
    n: int
    """The replication factor of the default keyspace."""
    owners: tuple[tuple[str, ...], ...]
    """The preference list of each partition."""
    transfers: Transfers = field(default_factory=Transfers)
    """The partition transfers that are running or waiting."""


def ring_of(known: kv_pb2.Topology) -> Ring:
    """Return the ring for the default keyspace's replication factor."""
    ids = {member.number: member.id for member in known.members}
    n = next((one.n for one in known.keyspaces if one.name == "default"), known.walk_length)
    walk, width = list(known.walk), known.walk_length
    rows = (walk[start : start + min(n, width)] for start in range(0, len(walk), width or 1))
    return Ring(
        name=known.name,
        epoch=known.epoch,
        nodes=tuple(member.id for member in known.members),
        n=n,
        owners=tuple(tuple(ids[number] for number in row if number in ids) for row in rows),
        transfers=transfers_of(known, n=n),
    )


def show(ring: Ring) -> None:
    """Print the picture and the shares."""
    marks = {node: MARKS[i % len(MARKS)] for i, node in enumerate(ring.nodes)}
    partitions = terminal.count(len(ring.owners), "partition")
    print(f"cluster {ring.name} · epoch {ring.epoch} · {partitions} · n = {ring.n}\n")
    _print_marked("\n".join(drawn(ring, marks)), marks)
    print(
        "\npartitions run clockwise from the top; outer circle: first replica, then second, third …"
    )
    if not ring.transfers.is_over:
        print(f"{_MOVES} marks partitions that are moving or waiting to move. {ring.transfers}")
    print()
    _print_shares(ring, marks)


def drawn(ring: Ring, marks: dict[str, str]) -> list[str]:
    """Return the lines of the picture."""
    rims = min(ring.n, _DEEPEST)
    moving = {each.partition for each in ring.transfers.partitions}
    reach = _OUTER + (_AROUND if moving else 0)
    rows, columns = range(-reach, reach + 1), range(-2 * reach, 2 * reach + 1)
    cells = _Cells(ring, marks, rims, moving)
    return ["".join(cells.at(row, column / 2) for column in columns).rstrip() for row in rows]


@dataclass(frozen=True, slots=True)
class _Cells:
    """Computes the character at each position of the picture."""

    ring: Ring
    marks: dict[str, str]
    rims: int
    moving: set[int]

    def at(self, y: float, x: float) -> str:
        """Return the character at `y` rows below the centre and `x` row heights to its right."""
        rim = _OUTER - round(math.hypot(x, y))
        # Every other circle stays empty, because adjacent circles blur without colours.
        if rim % 2 or rim // 2 >= self.rims:
            return " "
        owners = self.ring.owners
        turn = math.atan2(x, -y) / (2 * math.pi) % 1.0
        partition = int(turn * len(owners)) % len(owners)
        if rim < 0:
            return _MOVES if rim == -_AROUND and partition in self.moving else " "
        row = owners[partition]
        return self.marks[row[rim // 2]] if rim // 2 < len(row) else " "


def _print_marked(text: str, marks: dict[str, str]) -> None:
    if not terminal.is_terminal():
        print(text)
        return
    from rich.text import Text  # noqa: PLC0415 (slow import, only needed on a terminal)

    colours = {mark: _COLOURS[i % len(_COLOURS)] for i, mark in enumerate(marks.values())}
    drawing = Text()
    for character in text:
        drawing.append(character, colours.get(character))
    terminal.console().print(drawing, soft_wrap=True)


def _print_shares(ring: Ring, marks: dict[str, str]) -> None:
    first = Counter(row[0] for row in ring.owners if row)
    every = Counter(node for row in ring.owners for node in row)
    most = max(every.values())
    rows = [
        [marks[node], node, str(first[node]), str(every[node]),
         f"{every[node] / len(ring.owners):.1%}", "█" * round(_BAR * every[node] / most)]
        for node in ring.nodes
    ]  # fmt: skip
    columns = ["mark", "node", "first owner", "any owner", "of all keys", "share"]
    if ring.transfers.partitions:
        following = _following(ring, every)
        columns.insert(4, "then")
        rows = [[*row[:4], str(following[row[1]]), *row[4:]] for row in rows]
    headings = {"first owner": "first replica", "any owner": "replicas", "then": "after move"}
    terminal.table(
        columns,
        rows,
        right="first owner,any owner,then,of all keys",
        spare="share",
        headings=headings,
    )


def _following(ring: Ring, every: Counter[str]) -> Counter[str]:
    """Return how many partitions each node will own after rebalancing."""
    following = Counter(every)
    for each in ring.transfers.partitions:
        following.subtract(ring.owners[each.partition])
        following.update(each.goal)
    return following
