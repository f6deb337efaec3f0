"""The commands that put a cluster under load: benchmarks and fault injection."""
