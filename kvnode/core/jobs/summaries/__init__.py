"""In-memory summaries of large typed keys. See docs/internals/data-types.md."""
