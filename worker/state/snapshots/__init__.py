"""Copies the training state to host memory, and keeps the copies across restarts."""
