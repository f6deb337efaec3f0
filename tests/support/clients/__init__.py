"""Clients that call a node without kvclient: a browser, and raw gRPC, HTTP/2 and Redis."""
