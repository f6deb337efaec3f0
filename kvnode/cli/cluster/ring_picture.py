"""The ring as a picture: concentric rims of marks, one rim for each replica, and shares as bars.

The outermost rim shows the first owner of each partition, the next one the second, and so on; the
hash space runs clockwise from the top. Around it a star marks what is on its way to other owners.
Laws: what the colours say the marks say too, so that the
picture reads the same in a pipe, in black and white, and to those who see no colours; shares are
counted over all partitions, however few of them the picture has room for. Held by
tests/unit/cli/cluster/test_ring_picture.py.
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
"""Rows from the middle to the outer rim; a column is half as wide as a row is high."""
_AROUND = 2
"""Rows from the outer rim to where it is marked what moves."""
_MOVES = "*"
_BAR = 30
_DEEPEST = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Ring:
    """Who owns what, with nothing else."""

    name: str
    epoch: int
    nodes: tuple[str, ...]
    n: int
    """Replicas of the default keyspace."""
    owners: tuple[tuple[str, ...], ...]
    """For each partition its owners in order."""
    transfers: Transfers = field(default_factory=Transfers)
    """What of that is on its way to others."""


def ring_of(known: kv_pb2.Topology) -> Ring:
    """Return the owners of the default keyspace's n replicas."""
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
    print("\nclockwise from the top; outermost rim: first owners, inwards: second, third …")
    if not ring.transfers.is_over:
        print(f"{_MOVES} around it: copies move, or are to. {ring.transfers}")
    print()
    _print_shares(ring, marks)


def drawn(ring: Ring, marks: dict[str, str]) -> list[str]:
    """Return the lines of the picture: a mark where an owner is, a blank elsewhere."""
    rims = min(ring.n, _DEEPEST)
    moving = {each.partition for each in ring.transfers.partitions}
    reach = _OUTER + (_AROUND if moving else 0)
    rows, columns = range(-reach, reach + 1), range(-2 * reach, 2 * reach + 1)
    cells = _Cells(ring, marks, rims, moving)
    return ["".join(cells.at(row, column / 2) for column in columns).rstrip() for row in rows]


@dataclass(frozen=True, slots=True)
class _Cells:
    """What stands where."""

    ring: Ring
    marks: dict[str, str]
    rims: int
    moving: set[int]

    def at(self, y: float, x: float) -> str:
        """Return the mark so far below the middle, and so far to its right."""
        rim = _OUTER - round(math.hypot(x, y))
        # Every other rim stays empty: rims that touch cannot be told apart without colours.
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
    from rich.text import Text  # noqa: PLC0415 (slow: only where it is drawn)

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
    terminal.table(columns, rows, right="first owner,any owner,then,of all keys", spare="share")


def _following(ring: Ring, every: Counter[str]) -> Counter[str]:
    """Return how many partitions each node will own once all has moved."""
    following = Counter(every)
    for each in ring.transfers.partitions:
        following.subtract(ring.owners[each.partition])
        following.update(each.goal)
    return following
