"""`kvnode touch` and `kvnode ttl`: set and print a key's TTL.

A missing key is reported on standard error, with exit status 1.
"""

from __future__ import annotations

import math
import sys

import kvclient
from kvnode.cli import terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.data.requests import expect_write, opened
from kvnode.cli.errors import FAILED


def touch(arguments: Arguments) -> int:
    """Set a key's TTL, counted from now, and print it."""
    with opened(arguments) as keys:
        expect_write("the new TTL")
        is_found = keys.touch(
            arguments.key, ttl=arguments.ttl, w=arguments.w, timeout=arguments.timeout
        )
        try:
            left = (keys.ttl(arguments.key, timeout=arguments.timeout) or 0.0) if is_found else None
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
        left = keys.ttl(arguments.key, r=arguments.r, timeout=arguments.timeout)
    return _print_ttl(arguments.key, left)


def _print_ttl(key: bytes, left: float | None) -> int:
    if left is None:
        print(f"kvnode: key '{terminal.printable(key)}' not found", file=sys.stderr)
        return FAILED
    never = "no expiry" if terminal.is_terminal() else "never"
    print(never if left == math.inf else f"{left:.0f}")
    return 0
