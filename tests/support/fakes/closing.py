"""A stand-in for `ClusterConnection.closed`, for fake connections made outside an event loop."""

from types import SimpleNamespace

NEVER_CLOSED = SimpleNamespace(
    done=lambda: False, add_done_callback=lambda _: None, remove_done_callback=lambda _: None
)
