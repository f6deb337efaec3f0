"""`kvnode import redis://HOST:PORT`: copies a database of a running Redis server."""
