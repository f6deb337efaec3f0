"""The return of a node to the cluster after a start, a loss of contact or a loss of data."""
