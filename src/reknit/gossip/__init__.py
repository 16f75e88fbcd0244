"""Failure detection between agents that does not depend on the broker: SWIM with Lifeguard, and observer rings.

`protocol.Gossip` implements the protocol without sockets, clocks or threads. It takes packets and timer calls, and
returns packets and events. The same class runs in the simulator and behind an agent's UDP socket.
"""
