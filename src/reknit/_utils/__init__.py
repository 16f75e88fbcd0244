"""Errors, logging, terminal output, the wire codec and Linux system calls."""
