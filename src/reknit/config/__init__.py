"""What a run is told: settings and their kinds, and the folders and environment of its processes."""
