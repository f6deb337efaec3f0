"""How the nodes agree on the topology, and how each judges the health of its peers."""
