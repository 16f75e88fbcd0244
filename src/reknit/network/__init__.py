"""Direct traffic between nodes and workers, which does not pass through the broker."""
