"""The checkpoint service, which schedules checkpoints, assigns their chunks to workers and commits them."""
