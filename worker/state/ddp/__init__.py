"""Resumes ``DistributedDataParallel`` exactly, and connects it to reduction servers on request."""
