"""Permanent conflict resolution (settlement): a key's replicas copy the losing siblings to their
conflict logs and then remove them from the record.
"""
