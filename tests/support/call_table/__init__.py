"""The table of every public data call against every single fault, on real processes."""
