"""The ring mode protocol of one worker: membership changes, recovery, and the order of work in a step.

``protocol`` is a state machine that performs no I/O. Its inputs are defined in ``events``. Its outputs are defined in
``tasks`` (for the training thread) and ``instructions`` (for the ring thread). ``driver`` wraps the state machine in
a lock, and ``ring_thread`` performs the network operations. See docs/design/ring-protocol.md.
"""
