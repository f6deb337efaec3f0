"""Workloads that tests run against real clusters."""
