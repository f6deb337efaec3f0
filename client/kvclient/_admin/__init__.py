"""Administration: topology changes, users, and convergence."""
