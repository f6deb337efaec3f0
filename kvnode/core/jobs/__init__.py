"""Background services: their interface, their registry, and how a node contains a bug in one."""
