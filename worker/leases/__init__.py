"""Distribution of independent work (``reknit.lease``), and the file cache (``reknit.open``)."""
