"""The change feed. See docs/internals/change-feed.md."""
