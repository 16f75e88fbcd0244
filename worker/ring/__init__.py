"""The ring mode protocol of one worker: membership changes, recovery, and the order of work in a step.

``ring_thread`` connects the ring, runs the recovery handshake and reduces each step in a background thread. It shares
its state with the main thread through ``thread_exchange``, and ``next_task`` selects the main thread's next task.
"""
