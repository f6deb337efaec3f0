"""Records the outcome of each test of an outside suite, in the suite's own process.

The modules in this directory import nothing from `tests`, because the suites have packages of that
name. Importing this module also keeps the process from connecting to anything except the node
under test: some outside tests name a default port, where a real server may listen.
"""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

from redis._parsers.base import BaseParser

HOST, _, _port = os.environ["OUTSIDE_ADDRESS"].rpartition(":")
PORT = int(_port)
SELECTED = json.loads(os.environ["OUTSIDE_TESTS"])
"""Parts of the names of the tests to run. If it is empty, all tests run."""
REFUSED = os.environ["OUTSIDE_REFUSED"].split()

_REFUSAL = re.compile(r"unknown (sub)?command '([^']*)'")
_OPTIONAL = ("MAINT_NOTIFICATIONS", "DPING")
"""redis-py and its tests probe for these commands, which Redis 7.2 refuses too."""
_refusals: list[str] = []
"""The commands that were refused in the current test. A subcommand begins with a bar."""


def is_selected(name: str) -> bool:
    return not SELECTED or any(part in name for part in SELECTED)


def record(name: str, outcome: str, details: str = "") -> None:
    """Record that a test has "passed", has "failed" or was "skipped"."""
    row = {"name": name, "outcome": outcome, "details": details, "refusals": _refusals}
    with Path(os.environ["OUTSIDE_REPORT"]).open("a", encoding="utf-8") as report:
        report.write(json.dumps(row) + "\n")
    _refusals.clear()


def record_refusal(name: str, command: str) -> None:
    """Record that a test was not run, because it calls a refused command."""
    _refusals.append(command)
    record(name, "failed")


def note_refusal(error: str) -> None:
    """Remember the command that an error has refused, if any."""
    if (refusal := _REFUSAL.search(error)) and refusal[2] not in _OPTIONAL:
        _refusals.append(("|" if refusal[1] else "") + refusal[2].upper())


def _refuse_other_addresses(event, arguments):
    if event == "socket.connect" and arguments[1] != (HOST, PORT):
        raise RuntimeError(f"the test tried to connect to {arguments[1]}, which is not the node")


def _parse_error(cls, response):
    note_refusal(response)
    return _original_parse_error(cls, response)


sys.addaudithook(_refuse_other_addresses)
_original_parse_error = BaseParser.parse_error.__func__
BaseParser.parse_error = classmethod(_parse_error)
