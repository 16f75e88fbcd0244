"""Runs the ring protocol: ``driver`` wraps the state machine in a lock, and ``ring_thread`` performs its network I/O."""
