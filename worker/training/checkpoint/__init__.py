"""Writing this worker's part of a checkpoint, and what a run begins with."""
