"""The limits of the call `KV.Commands`, which nodes and clients share."""

from __future__ import annotations

from typing import Final

COMMANDS_MAX: Final = 1_024
"""The most commands in one request."""
REPLIES_BYTES_MAX: Final = 48 << 20
"""The size limit of the replies to one request, which must fit into one message."""
