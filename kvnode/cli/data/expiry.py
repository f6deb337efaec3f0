"""`touch` and `ttl`: when a value ends.

Laws: an absent key is exit 1 and a line on stderr. Held by tests/unit/cli/data/test_expiry.py.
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
    """Have a value live for --ttl from now on."""
    with opened(arguments) as keys:
        expect_write("the new TTL")
        is_found = keys.touch(
            arguments.key, ttl=arguments.ttl, w=arguments.w, timeout=arguments.timeout
        )
        try:
            left = (keys.ttl(arguments.key, timeout=arguments.timeout) or 0.0) if is_found else None
        except kvclient.KVError as error:
            # The touch has succeeded. Reading the result needs a right that touching does not.
            if (left := arguments.ttl) is None:
                print(f"kvnode: the TTL was renewed, but cannot be read: {error}", file=sys.stderr)
                return 0
    return _tell(arguments.key, left)


def ttl(arguments: Arguments) -> int:
    """Print for how many seconds a value lives yet."""
    with opened(arguments) as keys:
        left = keys.ttl(arguments.key, r=arguments.r, timeout=arguments.timeout)
    return _tell(arguments.key, left)


def _tell(key: bytes, left: float | None) -> int:
    if left is None:
        print(f"kvnode: no value under {terminal.printable(key)}", file=sys.stderr)
        return FAILED
    print("never" if left == math.inf else f"{left:.0f}")
    return 0
