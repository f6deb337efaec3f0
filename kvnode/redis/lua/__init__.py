"""Runs Lua in worker processes. Nothing in this package knows the store or its commands."""
