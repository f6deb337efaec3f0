"""A node's local storage: the engine interface, RocksDB, the data directory and group commit."""
