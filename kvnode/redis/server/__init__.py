"""The entry points of the front end: Redis connections, the gRPC call and the metrics."""
