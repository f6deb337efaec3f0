"""`kvnode backup` and `kvnode restore`: incremental backups made of immutable files."""
