"""How members agree on the topology that comes next."""
