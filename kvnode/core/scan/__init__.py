"""Ranges of keys: what owners tell of their parts, and pages of that for clients."""
