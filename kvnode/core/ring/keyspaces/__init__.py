"""Changes to keyspaces that are in use."""
