"""The web UI: collects each node's recent activity, assesses the cluster's health, and shows it."""
