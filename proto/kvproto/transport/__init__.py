"""gRPC streams over HTTP/2 and TLS, with their name lookups and connections."""
