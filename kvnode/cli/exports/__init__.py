"""The commands that export and import data as JSON Lines, CSV or files."""
