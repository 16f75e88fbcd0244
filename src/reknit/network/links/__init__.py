"""Authenticated connections between workers, agents and reduction servers.

`listener` has both ends of a new connection, and encrypts it with `mutual_tls`.
`ring_links` carries the traffic between ring neighbors, and `peer_connection` all other traffic.

Agents import this package, so it must not import NumPy.
"""
