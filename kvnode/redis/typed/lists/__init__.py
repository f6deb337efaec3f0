"""Lists, which run at their key's home. See docs/internals/data-types.md."""
