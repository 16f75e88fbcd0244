"""The NATS client of all processes, and the runner of the services. Read `bus` or `service` first.

The broker stores two *streams*. The *ledger* holds the frequent *records* of committed steps, and
the *event log* holds all other events. Heartbeats and requests are not stored. A stream that the
broker has lost is created again under a new name, as a new *incarnation* whose sequence numbers
start at 1.

A *replay* reads stored messages, whereas a *live* message is one that the broker forwards as it
stores it. A connection is *restricted* if its credentials cover only one job. A *deadline* is a
value of `time.monotonic()`. Except for `BusThread`, each object belongs to one event loop.

See docs/design/event-log.md.
"""
