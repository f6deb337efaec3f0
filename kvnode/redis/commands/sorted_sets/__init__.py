"""The commands on sorted sets. kvnode.redis.typed.zsets stores and reads the members."""

from kvnode.redis.commands.sorted_sets import combinations, members, pops, ranges

__all__ = ["combinations", "members", "pops", "ranges"]
