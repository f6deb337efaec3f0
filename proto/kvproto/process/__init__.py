"""Threads, clocks and signals that work whatever the hosting process has patched."""
