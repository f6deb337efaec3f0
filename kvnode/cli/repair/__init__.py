"""The commands for recovery after failures: hints, repair, convergence and tombstones."""
