"""A fake `ClusterConnection.closed`, which needs no event loop."""

from types import SimpleNamespace

NEVER_CLOSED = SimpleNamespace(
    done=lambda: False, add_done_callback=lambda _: None, remove_done_callback=lambda _: None
)
