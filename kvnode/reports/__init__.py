"""Describes the state of nodes and keys for people, in both the CLI and the web UI."""
