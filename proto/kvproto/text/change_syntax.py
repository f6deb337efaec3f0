"""Parses the text form of topology changes, for both the CLI and the client.

    remove n2 --lost and add n6 10.0.0.6:7001 --rack b

Verbs are case-insensitive, and `--rack=b` equals `--rack b`. An error shows the correct form. Only
the syntax is checked here: the nodes decide whether a change is possible.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from difflib import get_close_matches

from kvproto import kv_pb2 as pb
from kvproto.text.address import read_address

FORMS = {
    "add": "ID HOST:PORT [--rack R] [--weight W] [--region R]",
    "remove": "ID [--lost [--accept-loss]]",
    "replace": "ID NEW HOST:PORT [--lost [--accept-loss]]",
    "set": "ID [--weight W] [--rack R] [--address HOST:PORT]",
    "regroup": "",
    "keyspace": "alter NAME [--n N] [--r R] [--w W] | alter NAME --consistency LEVEL",
    "region": "add NAME --replicas N | remove NAME [--home R] [--lost [--accept-loss]]",
    "recover": "[--lost ID,ID,…]",
    "transfers": "--pause | --resume | --cancel",
}
"""The usage of each verb. A flag takes a value if an upper-case placeholder follows it."""
AND = "and"
_COUNT_MAX = 255
"""An upper bound on n, r and w for parsing. The nodes enforce the cluster's actual limit."""
_ORDERS = {
    "--pause": pb.TRANSFERS_PAUSE,
    "--resume": pb.TRANSFERS_GO_ON,
    "--cancel": pb.TRANSFERS_CANCEL,
}


def read_changes(words: Sequence[str]) -> list[pb.Change]:
    """Parse changes that are separated by `and`, or raise ValueError."""
    return [_Words(part).change() for part in parted(words)]


def parted(words: Sequence[str]) -> list[list[str]]:
    """Split the words at each `and`."""
    parts: list[list[str]] = [[]]
    for word in words:
        if word == AND:
            parts.append([])
        else:
            parts[-1].append(word)
    return parts


class _Words:
    """Parses the words of one change."""

    def __init__(self, words: Sequence[str]) -> None:
        verb = words[0].lower() if words else ""
        if verb not in FORMS:
            near = get_close_matches(verb, FORMS, n=1)
            hint = f"did you mean {near[0]!r}?" if near else f"expected one of: {', '.join(FORMS)}"
            raise ValueError(
                f"unknown change {verb!r}: {hint}" if verb else f"no change given: {hint}"
            )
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
        """Return the parsed change, or raise ValueError."""
        is_lost, accepts_loss = "--lost" in self.flags, "--accept-loss" in self.flags
        if accepts_loss and not is_lost:
            raise self._fault("--accept-loss requires --lost")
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
                return self._keyspace(name)
            case "region", [action, name]:
                return self._region(action, name)
            case "regroup", []:
                return pb.Change(regroup=pb.Regrouping())
            case "recover", []:
                nodes = self.flags.get("--lost", "").replace(",", " ").split()
                if self.flags and not nodes:
                    raise self._fault("--lost needs at least one node id")
                return pb.Change(recover=pb.NodesLost(node=nodes))
            case "transfers", [] if len(self.flags) == 1:
                return pb.Change(transfers=_ORDERS[next(iter(self.flags))])
            case _:
                raise self._fault("missing or extra arguments")

    def _keyspace(self, name: str) -> pb.Change:
        if level := self.flags.get("--consistency"):
            if len(self.flags) > 1:
                raise self._fault("--consistency is a change of its own")
            return pb.Change(set_regions=pb.KeyspaceRegions(name=name, consistency=level.lower()))
        settings = pb.KeyspaceSettings(name=name)
        for flag in self.flags:
            setattr(settings, flag[2:], self._count(flag))
        return pb.Change(alter_keyspace=settings)

    def _region(self, action: str, name: str) -> pb.Change:
        if action == "add" and [*self.flags] == ["--replicas"]:
            joins = pb.RegionJoins(name=name, replicas=self._count("--replicas"))
            return pb.Change(add_region=joins)
        if action != "remove" or "--replicas" in self.flags:
            raise self._fault("missing or extra arguments")
        leaves = pb.RegionLeaves(
            name=name,
            lost="--lost" in self.flags,
            accept_loss="--accept-loss" in self.flags,
            home=self.flags.get("--home", ""),
        )
        return pb.Change(remove_region=leaves)

    def _member(self, node: str, address: str | None) -> pb.Member:
        return pb.Member(
            id=node,
            address=read_address(address) if address else "",
            region=self.flags.get("--region", ""),
            rack=self.flags.get("--rack", ""),
            weight=self._weight(),
        )

    def _count(self, flag: str) -> int:
        text = self.flags[flag].strip()
        if not (text.isascii() and text.isdigit() and 0 < int(text) <= _COUNT_MAX):
            raise self._fault(f"{flag} must be a whole number from 1 to {_COUNT_MAX}, not {text!r}")
        return int(text)

    def _weight(self) -> float:
        text = self.flags.get("--weight", "0")
        try:
            weight = float(text)
        except ValueError:
            weight = math.nan
        if not 0 <= weight < math.inf:
            raise self._fault(f"--weight must be a number of 0 or more, not {text!r}")
        return weight

    def _fault(self, what: str) -> ValueError:
        form = f"{self.verb} {FORMS[self.verb]}".rstrip()
        return ValueError(f"{self.verb}: {what}: write it as {form}")
