"""Starts other stores as three local nodes, and adapts their clients to the load generator."""
