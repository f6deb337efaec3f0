"""Reports a node's liveness and readiness to systemd, using sd_notify(3).

This carries the same information as `/live` and `/ready`. systemd restarts a stalled node, and
`systemctl status` shows what a node is waiting for. READY=1 is sent from the first message on,
because systemd must wait neither for the other nodes of a new cluster nor for a long refill.

Nothing is sent unless systemd set NOTIFY_SOCKET. Send errors are ignored.
"""

from __future__ import annotations

import os
import socket
import threading
from contextlib import suppress

from kvnode.runtime.admin.readiness import Readiness

_EVERY_S = 2.0


def start_notifier(readiness: Readiness, *, every_s: float = _EVERY_S) -> threading.Event:
    """Start a thread that notifies systemd periodically, if systemd started this process.

    Return an event that stops the thread.
    """
    over = threading.Event()
    if address := os.environ.get("NOTIFY_SOCKET"):
        how = (address, readiness, every_s, over)
        threading.Thread(target=_notify_loop, args=how, name="systemd", daemon=True).start()
    return over


def _notify_loop(address: str, readiness: Readiness, every_s: float, over: threading.Event) -> None:
    place = f"\0{address[1:]}" if address.startswith("@") else address
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        while not over.is_set():
            with suppress(OSError):  # for example while systemd restarts
                sender.sendto(words(readiness).encode(), place)
            over.wait(every_s)


def words(readiness: Readiness) -> str:
    """Return the sd_notify message for the node's current state."""
    status = " ".join((readiness.why_not_ready or "accepting requests").split())
    watchdog = "WATCHDOG=1\n" if readiness.is_live() else ""
    return f"READY=1\n{watchdog}STATUS={status}\n"
