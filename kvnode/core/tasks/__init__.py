"""Runs background work as tasks, and handles its exceptions."""
