"""Lets the test kit observe the clients and leases that an application creates.

Both lists are empty unless `kvclient.testing` is in use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

of_clients: list[Callable[[tuple[str, ...]], None]] = []
"""Called with the seeds of each new blocking client, before its constructor connects."""
of_leases: list[Callable[[Any], None]] = []
"""Called with each new lease."""
