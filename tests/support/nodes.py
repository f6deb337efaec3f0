@contextmanager
def grown(nodes: Nodes) -> Iterator[LocalCluster]:
    """Yield the local cluster. On exit, stop all nodes, including those that commands added."""
    try:
        yield LocalCluster.open(nodes.local.directory)
    finally:
        LocalCluster.open(nodes.local.directory).stop()
