"""Small types and tools that the rest of the core shares, such as write batches and timers."""
