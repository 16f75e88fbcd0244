"""A deterministic, single-process simulation of clusters of up to 10,000 nodes in virtual time.

The production membership reducer and gossip protocol run on a simulated broker and network. See
`cluster` for the entry point, `fault_spec` for the available faults, and `invariants` for the
properties that are checked.
"""
