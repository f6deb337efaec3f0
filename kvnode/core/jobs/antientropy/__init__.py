"""Anti-entropy: compares the replicas of each partition and repairs the differences."""
