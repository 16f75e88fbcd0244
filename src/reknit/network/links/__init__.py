"""Authenticated connections between workers, agents and reduction servers.

`listener` accepts all incoming connections. `mutual_tls` (in a secured cluster) and
`peer_authentication` then verify the peer. A ring connection becomes a `link`, which carries
`frames` and may use `shared_memory`; `connect_neighbors` opens the two links of a worker. All other
traffic, such as state transfer, uses `peer_connection`.

Agents do not load NumPy at startup, so `tcp`, `mutual_tls`, `peer_authentication` and
`peer_connection` must not import it.
"""
