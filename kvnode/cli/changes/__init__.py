"""The commands that change the members and keyspaces of a running cluster."""
