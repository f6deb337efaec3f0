"""Isolates scripts and watched transactions. See docs/internals/redis.md.

A *run* is one script, or the commands of one EXEC after WATCH. Nothing in this package knows Lua.
"""
