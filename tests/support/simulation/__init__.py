"""A deterministic, single-process simulation of clusters in virtual time.

The production membership reducer and gossip protocol run on a simulated broker and network. See
`cluster` for the entry point, `fault_spec` for the available faults, and `invariants` for the
properties that are checked.
"""
