"""The identity and lifecycle of a run. This package performs no I/O."""
