"""Runs Redis client libraries against kvnode and Redis Sentinel while nodes fail one at a time."""
