"""The `kvnode` CLI, which runs nodes, sends them requests and prints their responses."""
