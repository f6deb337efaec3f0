"""The commands for tables, and what other commands need to maintain their indexes."""
