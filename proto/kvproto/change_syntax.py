"""Changes that move copies as people write them: the one reader for the command and clients.

    remove n2 --lost and add n6 10.0.0.6:7001 --rack b

Laws: what changes nothing is no fault (a verb's case, `--rack=b` for `--rack b`); what cannot be
meant is refused, and the reason says what would be right.
Tests: tests/unit/test_change_syntax.py. Left out: whether a cluster can be changed so.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from difflib import get_close_matches

from kvproto import kv_pb2 as pb
from kvproto.address import read_address

FORMS = {
    "add": "ID HOST:PORT [--rack R] [--weight W]",
    "remove": "ID [--lost [--accept-loss]]",
    "replace": "ID NEW HOST:PORT [--lost [--accept-loss]]",
    "set": "ID [--weight W] [--rack R] [--address HOST:PORT]",
    "keyspace": "alter NAME [--n N] [--r R] [--w W]",
    "recover": "[--lost ID,ID,…]",
    "transfers": "--pause | --resume | --cancel",
}
"""What may be changed, and what each change is told. A flag has a value if one stands after it."""
AND = "and"
_COUNT_MAX = 255
"""More copies than any cluster takes; nodes say how many this one does."""
_ORDERS = {
    "--pause": pb.TRANSFERS_PAUSE,
    "--resume": pb.TRANSFERS_GO_ON,
    "--cancel": pb.TRANSFERS_CANCEL,
}


def read_changes(words: Sequence[str]) -> list[pb.Change]:
    """Return the changes that stand here, with `and` between them. Raises: ValueError."""
    return [_Words(part).change() for part in parted(words)]


def parted(words: Sequence[str]) -> list[list[str]]:
    """Return the words of each change."""
    parts: list[list[str]] = [[]]
    for word in words:
        if word == AND:
            parts.append([])
        else:
            parts[-1].append(word)
    return parts


class _Words:
    """One change."""

    def __init__(self, words: Sequence[str]) -> None:
        verb = words[0].lower() if words else ""
        if verb not in FORMS:
            near = get_close_matches(verb, FORMS, n=1)
            hint = f"did you mean {near[0]!r}?" if near else f"known are {', '.join(FORMS)}"
            raise ValueError(f"{verb!r} is no change: {hint}" if verb else f"no change: {hint}")
        self.verb = verb
        self.names: list[str] = []
        self.flags: dict[str, str] = {}
        self._take(iter(words[1:]))

    def _take(self, words: Iterator[str]) -> None:
        known = dict(re.findall(r"(--[a-z-]+)( [A-Z])?", FORMS[self.verb]))
        for word in words:
            flag, equals, value = word.partition("=")
            if not word.startswith("--"):
                self.names.append(word)
            elif flag not in known or flag in self.flags:
                raise self._fault(f"unexpected {flag}")
            elif not known[flag]:
                self.flags[flag] = ""
            else:
                self.flags[flag] = value if equals else next(words, "")
                if not self.flags[flag].strip():
                    raise self._fault(f"{flag} needs a value")

    def change(self) -> pb.Change:
        """Return the change. Raises: ValueError."""
        is_lost, accepts_loss = "--lost" in self.flags, "--accept-loss" in self.flags
        if accepts_loss and not is_lost:
            raise self._fault("--accept-loss goes with --lost")
        match self.verb, self.names:
            case "add", [node, address]:
                member = self._member(node, address)
                member.weight = member.weight if "--weight" in self.flags else 1.0
                return pb.Change(add_node=member, weighs="--weight" in self.flags)
            case "remove", [node]:
                leaves = pb.NodeLeaves(node=node, lost=is_lost, accept_loss=accepts_loss)
                return pb.Change(remove_node=leaves)
            case "replace", [node, new, address]:
                by = self._member(new, address)
                return pb.Change(
                    replace_node=pb.NodeReplaced(
                        node=node, by=by, lost=is_lost, accept_loss=accepts_loss
                    )
                )
            case "set", [node] if self.flags:
                member = self._member(node, self.flags.get("--address"))
                return pb.Change(set_node=member, weighs="--weight" in self.flags)
            case "keyspace", ["alter", name] if self.flags:
                settings = pb.KeyspaceSettings(name=name)
                for flag in self.flags:
                    setattr(settings, flag[2:], self._count(flag))
                return pb.Change(alter_keyspace=settings)
            case "recover", []:
                nodes = self.flags.get("--lost", "").replace(",", " ").split()
                if self.flags and not nodes:
                    raise self._fault("--lost names nobody")
                return pb.Change(recover=pb.NodesLost(node=nodes))
            case "transfers", [] if len(self.flags) == 1:
                return pb.Change(transfers=_ORDERS[next(iter(self.flags))])
            case _:
                raise self._fault("that is too little, or too much")

    def _member(self, node: str, address: str | None) -> pb.Member:
        return pb.Member(
            id=node,
            address=read_address(address) if address else "",
            rack=self.flags.get("--rack", ""),
            weight=self._weight(),
        )

    def _count(self, flag: str) -> int:
        text = self.flags[flag].strip()
        if not (text.isascii() and text.isdigit() and 0 < int(text) <= _COUNT_MAX):
            raise self._fault(f"{flag} must be a whole number from 1 on, not {text!r}")
        return int(text)

    def _weight(self) -> float:
        text = self.flags.get("--weight", "0")
        try:
            weight = float(text)
        except ValueError:
            weight = math.nan
        if not 0 <= weight < math.inf:
            raise self._fault(f"--weight must be a number from 0 on, not {text!r}")
        return weight

    def _fault(self, what: str) -> ValueError:
        return ValueError(f"{self.verb}: {what}: write it as {self.verb} {FORMS[self.verb]}")
