"""Paxos, with which the members agree on each new topology."""
