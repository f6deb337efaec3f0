"""The page that shows the cluster: what every node tells of its last seconds, and what follows."""
