"""``reknit.lease``, which distributes independent work items, and the file cache behind ``reknit.open``."""
