"""A replacement for `socket.getaddrinfo` whose answers a test chooses. It sends no queries."""

from __future__ import annotations

import socket
import threading
from collections import Counter
from typing import Any

from kvproto.transport.resolver import is_ip_address

_getaddrinfo = socket.getaddrinfo


class FakeResolver:
    """Knows the names in `hosts`. The lookups of those in `hanging` block until `release`."""

    def __init__(self) -> None:
        self.hosts: dict[str, list[str]] = {}
        self.hanging: set[str] = set()
        self.delay_s = 0.0
        self.is_down = False
        self.lookups = Counter[str]()
        self._released = threading.Event()

    def __call__(self, host: str, port: int | None, *_: Any, **__: Any) -> list[Any]:
        found = [host] if is_ip_address(host) else self._look_up(host)
        return [_getaddrinfo(each, port, type=socket.SOCK_STREAM)[0] for each in found]

    def _look_up(self, host: str) -> list[str]:
        found, wait_s = self.hosts.get(host), None if host in self.hanging else self.delay_s
        self.lookups[host] += 1
        self._released.wait(wait_s)
        if self.is_down:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if found is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return found

    def release(self) -> None:
        """Let all lookups finish, with the answers that were valid when they began."""
        self._released.set()
        for thread in threading.enumerate():
            if thread.name.startswith("resolve "):
                thread.join(10)
