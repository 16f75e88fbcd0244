"""Adapters for other training libraries: the Horovod API."""
