"""Peer-to-peer failure detection between nodes, based on the SWIM, Lifeguard and Rapid protocols.

It does not depend on the broker. `protocol.Gossip` implements the protocol without performing I/O:
it receives packets and timer calls, and returns packets and events. The simulator and the node
agent use the same class.
"""
