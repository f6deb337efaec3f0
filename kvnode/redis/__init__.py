"""The Redis protocol: connections, the command table, and the commands on top of the executor.

See docs/internals/redis.md.
"""
