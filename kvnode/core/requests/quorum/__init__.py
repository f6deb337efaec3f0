"""The coordinator role: runs clients' reads and writes against a quorum of replicas."""
