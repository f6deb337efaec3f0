"""The model-based test: random steps run against real nodes and against a reference model.

docs/internals/testing.md explains how to run it, how to replay a failure and how to add a
feature.

The test does not cover the removal of users, scans and commands run by restricted users, partitions
within a region, clock skew, a node that dies during a transaction or a script, disk faults,
per-request r and w, the conflict log, plain gRPC, or several clients that write a plain key at the
same instant.
"""
