"""A TCP proxy that closes idle connections, and whose target can change like a DNS record."""

from __future__ import annotations

import select
import socket
import socketserver
import threading
from contextlib import suppress

from kvproto.text.address import split_address


class Proxy(socketserver.ThreadingTCPServer):
    """Forwards the connections at an address to `target`, inside a `with` block."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def __init__(self, address: str, *, idle_s: float = 60.0) -> None:
        super().__init__(split_address(address), socketserver.BaseRequestHandler)
        self.target = ""
        self.timeouts = 0
        """The number of connections that were closed for being idle."""
        self._idle_s = idle_s

    def __enter__(self) -> Proxy:
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def finish_request(self, request, client_address) -> None:
        if not self.target:
            return
        with suppress(OSError), socket.create_connection(split_address(self.target)) as server:
            other = {request: server, server: request}
            while readable := select.select([*other], [], [], self._idle_s)[0]:
                for end in readable:
                    if not (data := end.recv(1 << 16)):
                        return
                    other[end].sendall(data)
            self.timeouts += 1
