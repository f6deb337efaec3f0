"""Sessions: what a client has read and written, which gives it read-your-writes."""
