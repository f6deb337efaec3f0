"""Background jobs: their common interface, and how a node contains a bug in one of them."""
