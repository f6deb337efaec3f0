"""The commands that read and write keys, values and files."""
