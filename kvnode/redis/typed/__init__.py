"""What the commands on hashes, sets, sorted sets, lists, streams and HyperLogLogs have in common.

The commands in this package and in kvnode.redis.commands take their time, timestamps and
random numbers from the `Host`, and wait only by yielding steps. See docs/internals/data-types.md.
"""
