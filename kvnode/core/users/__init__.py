"""Users and their rights, as stored in the topology."""
