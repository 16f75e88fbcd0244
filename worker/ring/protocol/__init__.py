"""The ring protocol of one worker: membership changes, recovery, and the work in a step.

``state_machine`` performs no I/O. Its inputs are defined in ``events``. Its outputs are defined in
``tasks`` (for the training thread) and ``instructions`` (for the ring thread). Other packages read
its state through ``status``. See docs/design/ring-protocol.md.
"""
