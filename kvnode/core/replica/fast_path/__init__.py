"""What nearly every write is, and the short way that it goes at an owner."""
