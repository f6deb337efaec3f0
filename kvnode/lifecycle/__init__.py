"""How a node starts, opens its store, serves and stops."""
