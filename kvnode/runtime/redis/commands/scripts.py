"""The commands on scripts."""
