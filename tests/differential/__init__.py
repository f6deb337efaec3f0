"""The differential test: random Redis commands must get the same replies from kvnode and Redis.

tests/cluster/redis/test_differential.py runs it.
"""
