"""The events that enter the core, and the messages that leave it."""
