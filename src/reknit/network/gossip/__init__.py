"""Failure detection between nodes without the broker, based on SWIM, Lifeguard and Rapid.

Read `protocol.py` first. It performs no I/O, so the agent and the simulator run the same code.
Times are seconds on the caller's monotonic clock.

- A node's *view* is its list of members, which holds the latest *update* about each.
- An *epoch* identifies a process. A later one with the same name or address has a higher epoch.
- A node that misses a *probe* becomes a *suspect*. It *refutes* that by raising its *incarnation*,
  or else is declared dead. A member is *present* while it is alive or a suspect.
- Each node also pings a few fixed *subjects*. As their *observer*, it reports the unresponsive
  ones in its heartbeats.
"""
