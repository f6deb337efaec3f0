"""Parsers for the values of options and arguments, such as numbers, keys and addresses.

Each parser returns the typed value, or raises an ArgumentTypeError that says what was expected.
"""

from __future__ import annotations

import argparse
import codecs
import math
import os
import re
import signal
import time
from collections.abc import Callable
from datetime import UTC, tzinfo
from pathlib import Path

from kvnode.cli.errors import nearest
from kvproto.formats.expiry import is_unix_time
from kvproto.text.address import read_address
from kvproto.text.habits import looks_like_pattern
from kvproto.text.paths import user_path
from kvproto.text.url import ClusterURL, read_url

Parser = argparse.ArgumentParser
"""The parser to which a command adds its options."""


def _expected(what: str, got: str) -> argparse.ArgumentTypeError:
    return argparse.ArgumentTypeError(f"expected {what}, got {got!r}")


def integer(what: str, low: int, high: int) -> Callable[[str], int]:
    """Return a parser for integers from `low` to `high`. `what` describes them in errors."""

    def read(text: str) -> int:
        try:
            number = int(text)
        except ValueError:
            number = low - 1
        if not low <= number <= high:
            raise _expected(f"{what} from {low:,} to {high:,}", text)
        return number

    return read


def number_above_0(what: str) -> Callable[[str], float]:
    """Return a parser for positive numbers. `what` names their unit in errors."""

    def read(text: str) -> float:
        try:
            number = float(text)
        except ValueError:
            number = math.nan
        if not (number > 0 and math.isfinite(number)):
            raise _expected(f"a number of {what} above 0", text)
        return number

    return read


seconds = number_above_0("seconds")
"""Parses a positive number of seconds."""


def key(text: str) -> bytes:
    """Return a key as the exact bytes of the command-line argument."""
    return os.fsencode(text)


def path(text: str) -> Path:
    """Parse a path. A shell leaves the `~` in `--data=~/x` alone, so it is expanded here."""
    return user_path(text)


def file_name(text: str) -> str:
    """Do as `path`, but leave any other text as it is, such as `-`, a URL or a final slash."""
    return str(user_path(text)) if text.startswith("~") else text


def unnamed_prefix(text: str) -> bytes:
    """Parse a prefix that is given without `--prefix`, where users of Redis write a pattern."""
    if looks_like_pattern(text):
        raise argparse.ArgumentTypeError(
            f"{text!r} looks like a pattern, but a prefix is literal: end it before the *, or "
            "pass it as --prefix if the * is a part of the keys"
        )
    return key(text)


def address(text: str) -> str:
    """Parse HOST:PORT. An IPv6 host must be in brackets."""
    try:
        return read_address(text)
    except ValueError as fault:
        raise argparse.ArgumentTypeError(f"{text!r}: {fault}") from None


def cluster_url(text: str) -> ClusterURL:
    """Parse a kvnode:// URL, or a comma-separated list of HOST:PORT."""
    try:
        return read_url(text)
    except ValueError as fault:
        raise argparse.ArgumentTypeError(str(fault)) from None


def seeds(text: str) -> tuple[str, ...]:
    """Parse the addresses of nodes, for an option that has no use for the rest of a URL."""
    url = cluster_url(text)
    if url != ClusterURL(url.seeds):
        raise argparse.ArgumentTypeError("expected only addresses, but the URL has other settings")
    return url.seeds


def peer(text: str) -> tuple[str, str]:
    """Parse ID=HOST:PORT."""
    name, equals, where = text.partition("=")
    if not equals or not name or "@" in text:  # Only a whole login can be hidden in the error.
        raise _expected("ID=HOST:PORT", text)
    return name, address(where)


def regions(most_nodes: int) -> Callable[[str], dict[str, int]]:
    """Return a parser for NAME=NODES,… with at least two regions and at most `most_nodes` nodes."""

    def read(text: str) -> dict[str, int]:
        parts = [
            re.fullmatch(r"([^\W_][\w.-]{0,63})=(\d{1,9})", one.strip(), re.ASCII)
            for one in text.split(",")
        ]
        found = {part[1]: int(part[2]) for part in parts if part}
        if not 1 < len(found) == len(parts) or 0 in found.values():
            raise _expected("two or more regions with their nodes, such as eu=3,us=3", text)
        if sum(found.values()) > most_nodes:
            raise _expected(f"at most {most_nodes} nodes in all", text)
        return found

    return read


delay_ms = integer("a whole number of milliseconds", 0, 10_000)
"""Parses the one-way delay of a link."""


def encoding(text: str) -> str:
    """Parse the name of a text encoding."""
    try:
        found = codecs.lookup(text)
        "a".encode(text)  # Some codecs, such as hex, are not for text.
    except LookupError:
        raise _expected("an encoding such as utf-8 or cp1252", text) from None
    return found.name


def seconds_or_never(text: str) -> float:
    """Parse a TTL: a positive number of seconds, or "never" as infinity."""
    ttl = math.inf if text.casefold() == "never" else seconds(text)
    if is_unix_time(ttl, time.time()):
        raise _expected("the seconds that remain, and not a Unix time", text)
    return ttl


def time_zone(text: str) -> tzinfo:
    """Parse the name of a time zone."""
    from zoneinfo import ZoneInfo  # noqa: PLC0415 (every command loads this module)

    try:
        return UTC if text.upper() == "UTC" else ZoneInfo(text)
    except (KeyError, ValueError, OSError):
        raise _expected("a time zone such as Europe/Paris", text) from None


def separator(text: str) -> str:
    """Parse the character that separates the columns of a table."""
    found = "\t" if text in ("tab", "\\t") else text
    if len(found) != 1 or found in '"\r\n':
        raise _expected("one character or 'tab'", text)
    return found


def words(what: str) -> Callable[[str], tuple[str, ...]]:
    """Return a parser for a comma-separated list of names."""

    def read(text: str) -> tuple[str, ...]:
        found = tuple(part.strip() for part in text.split(",") if part.strip())
        if not found:
            raise _expected(f"{what}, or several with commas", text)
        return found

    return read


def signal_number(text: str) -> int:
    """Parse a signal, given as KILL, SIGKILL or 9."""
    known = {one.name.removeprefix("SIG"): one for one in signal.Signals}
    if text.isascii() and text.isdigit() and int(text) in set(signal.Signals):
        return int(text)
    name = text.upper().removeprefix("SIG")
    if name not in known:
        close = nearest(name, known)
        raise argparse.ArgumentTypeError(f"expected a signal such as KILL, got {text!r}{close}")
    return known[name]
