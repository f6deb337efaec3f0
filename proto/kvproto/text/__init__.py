"""Parses the text that users write, and formats the text that they read."""
