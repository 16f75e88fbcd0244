"""Runs the ring protocol: ``driver`` wraps it in a lock, and ``ring_thread`` performs its I/O."""
