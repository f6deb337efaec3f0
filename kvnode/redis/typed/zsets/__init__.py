"""How a sorted set is stored, read, written and repaired.

See docs/internals/data-types.md. The commands are in
kvnode.redis.commands.sorted_sets.
"""
