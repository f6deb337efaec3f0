"""Serves and maintains this node's journal (kvnode.core.replica.journal) for the change feed."""
