"""Runs the ring protocol: ``driver`` wraps its state machine in a lock, and ``ring_thread`` performs its I/O."""
