"""Runs real processes and jobs for the tests and the benchmarks.

A `Sandbox` starts commands, and finds and kills their processes. A `Job` starts the nodes of one
job in a sandbox, and observes them. `Hosts` emulates a network of machines. This package imports
neither pytest nor anything from `tests/support` or `bench`.

End-to-end tests reach internal names and file formats only through this package.
"""
