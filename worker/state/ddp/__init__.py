"""Resumes ``DistributedDataParallel`` exactly."""
