"""Lets the test kit observe the clients and leases that an application creates.

The lists are empty unless `kvclient.testing` is in use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

of_clients: list[Callable[[tuple[str, ...]], None]] = []
"""Called with the seeds of each new blocking client, before its constructor connects."""
of_seeds: list[Callable[[tuple[str, ...]], None]] = []
"""Called with the seeds of each new client of either kind. It may raise to refuse the client."""
of_leases: list[Callable[[Any], None]] = []
"""Called with each new lease."""
