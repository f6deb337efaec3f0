"""The statistics, slow log and spans of Redis commands."""
