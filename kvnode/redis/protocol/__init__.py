"""The Redis wire protocol: commands, their arguments and their replies."""
