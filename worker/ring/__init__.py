"""The ring mode protocol of one worker: membership changes, recovery, and the order of work in a step.

``protocol`` is a state machine without I/O. It receives ``events``, and it returns ``tasks`` for the training thread
and ``instructions`` for the ring thread. ``driver`` guards it with a lock and is the training thread's interface.
``ring_thread`` performs the network operations. See docs/design/ring-protocol.md.
"""
