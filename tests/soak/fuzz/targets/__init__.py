"""One fuzzing harness per module; see tests.soak.fuzz."""
