"""The command table, and how a command is checked, latched and run."""
