"""Reads, validates and writes cluster.toml."""
