"""Routing and retries: decides where each attempt goes and what its outcome means. No I/O."""
