"""The topology: members, keyspaces, and the owners of each partition."""
