"""`kvnode touch` and `kvnode ttl`: set and print a key's TTL.

A missing key is reported on standard error, with exit status 1.
"""

from __future__ import annotations

import math
import sys
from typing import cast

import kvclient
from kvclient._calls.default_ttl import NoDefaultTTL
from kvnode.cli import terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.data.requests import expect_write, opened
from kvnode.cli.errors import FAILED, UsageError
from kvnode.cli.tables import single_keys
from kvproto.text.formatting import printable


def touch(arguments: Arguments) -> int:
    """Set a key's TTL, counted from now, and print it."""
    with opened(arguments) as keys:
        expect_write("the new TTL")
        try:
            if (is_found := single_keys.touch(arguments)) is None:
                is_found = keys.touch(
                    arguments.key, ttl=arguments.ttl, w=arguments.w, timeout=arguments.timeout
                )
        except NoDefaultTTL:
            raise UsageError(
                f"keyspace {keys.name!r} has no default TTL: pass --ttl SECONDS, or --ttl never"
            ) from None
        try:
            left = (_ttl_of(keys, arguments, None) or 0.0) if is_found else None
        except kvclient.KVError as error:
            # The TTL update succeeded, and only reading it back failed, for example because the
            # user may write but not read.
            if (left := arguments.ttl) is None:
                print(f"kvnode: the TTL was renewed, but cannot be read: {error}", file=sys.stderr)
                return 0
    return _print_ttl(arguments.key, left)


def ttl(arguments: Arguments) -> int:
    """Print a key's remaining TTL in seconds."""
    with opened(arguments) as keys:
        left = _ttl_of(keys, arguments, arguments.r)
    return _print_ttl(arguments.key, left)


def _ttl_of(
    keys: kvclient.Keyspace | kvclient.Collection, arguments: Arguments, r: int | None
) -> float | None:
    """Return the remaining TTL of a key of any type, or None if the key is absent."""
    try:
        return keys.ttl(arguments.key, r=r, timeout=arguments.timeout)
    except kvclient.WrongType:
        keyspace = cast("kvclient.Keyspace", keys)  # An entry always holds a value.
        (left_ms,) = keyspace.run_commands([("PTTL", arguments.key)], timeout=arguments.timeout)
        return {-2: None, -1: math.inf}.get(left_ms, left_ms / 1_000)


def _print_ttl(key: bytes, left: float | None) -> int:
    if left is None:
        print(f"kvnode: key '{printable(key)}' not found", file=sys.stderr)
        return FAILED
    never = "no expiry" if terminal.is_terminal() else "never"
    print(never if left == math.inf else f"{left:.0f}")
    return 0
