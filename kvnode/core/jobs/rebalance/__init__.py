"""Rebalancing: moves partition replicas between nodes, one agreed step at a time."""
