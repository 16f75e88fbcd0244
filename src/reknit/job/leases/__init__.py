"""The state of leased work items (shards), derived from the event log.

This package performs no I/O.
"""
