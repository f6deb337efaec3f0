"""Benchmarks of job libraries that use Redis, with their real workers."""
