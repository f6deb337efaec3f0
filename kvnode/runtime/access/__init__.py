"""Authentication, authorization and TLS certificates for a node's ports."""
