"""The Redis commands, one module for each group. `catalog` imports them all."""
