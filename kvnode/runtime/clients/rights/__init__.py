"""Authorization of client operations on keys."""
