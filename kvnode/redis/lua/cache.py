"""The scripts that a node knows by their hash."""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import NamedTuple

from kvnode.redis.protocol.replies import QUOTED, CommandError
from kvproto.text.formatting import printable

SCRIPT_BYTES_MAX = 1 << 20
"""The longest script."""
CACHE_BYTES = 32 << 20
"""The total size of a node's scripts, above which it forgets the least recently used."""
_ENTRY_BYTES = 512
_FLAGS = (b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")


class Script(NamedTuple):
    """A script, which may not compile."""

    sha: bytes
    source: bytes
    """The Lua text, without any `#!` line."""
    is_read_only: bool = False


def sha_of(data: bytes) -> bytes:
    """Return the SHA-1 hash in lowercase hexadecimal digits."""
    return hashlib.sha1(data, usedforsecurity=False).hexdigest().encode()


def parse(text: bytes) -> Script:
    """Return the script that a client has sent.

    Raises:
        CommandError: The script is too long, or its `#!` line is invalid.
    """
    if len(text) > SCRIPT_BYTES_MAX:
        limit = f"{SCRIPT_BYTES_MAX:,} bytes"
        raise CommandError(f"a script must be at most {limit}, got {len(text):,}")
    if not text.startswith(b"#!"):
        return Script(sha_of(text), text)
    line, newline, rest = text.partition(b"\n")
    if not newline:
        raise CommandError("Invalid script shebang")
    engine, *options = line.split()
    if engine != b"#!lua":
        raise CommandError(f"Unexpected engine in script shebang: {printable(engine, QUOTED)}")
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise CommandError(f"Unknown lua shebang option: {printable(option, QUOTED)}")
        flags += filter(None, option.removeprefix(b"flags=").split(b","))
    for flag in flags:
        if flag not in _FLAGS:
            raise CommandError(f"Unexpected flag in script shebang: {printable(flag, QUOTED)}")
    return Script(sha_of(text), newline + rest, b"no-writes" in flags)


class ScriptCache:
    """Scripts by user and hash. A user can neither see nor flush the scripts of another."""

    def __init__(self) -> None:
        self._scripts: OrderedDict[tuple[str, bytes], Script] = OrderedDict()
        self._size = 0

    def __len__(self) -> int:
        return len(self._scripts)

    def find(self, user: str, sha: bytes) -> Script | None:
        """Return a script, and count it as used."""
        if (script := self._scripts.get(name := (user, sha.lower()))) is not None:
            self._scripts.move_to_end(name)
        return script

    def add(self, user: str, script: Script) -> None:
        """Keep a script."""
        if self.find(user, script.sha) is None:
            self._scripts[user, script.sha] = script
            self._size += len(script.source) + _ENTRY_BYTES
            while self._size > CACHE_BYTES:
                self._remove(next(iter(self._scripts)))

    def flush(self, user: str) -> None:
        """Forget a user's scripts."""
        for name in [name for name in self._scripts if name[0] == user]:
            self._remove(name)

    def _remove(self, name: tuple[str, bytes]) -> None:
        self._size -= len(self._scripts.pop(name).source) + _ENTRY_BYTES
