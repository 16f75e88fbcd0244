"""Restart mode, in which each rank runs the unmodified script with ``torch.distributed``.

Start with ``session.py``, which shows what a rank does with its ``State``. The node's *agent*
(``worker/agent/ranks.py``) forks the ranks, and communicates with them over Unix sockets. See
docs/design/restart-mode.md.

* An *attempt* is one start of the ranks.
* A *training* is an outermost ``state.loop()``, or one call of a Trainer. A restarted script
  *skips* the trainings that had finished: they run no steps, and restore their final states.
* A *step* is one iteration of the innermost loop. An *update* is a call of ``optimizer.step()``.
* A *coordination point* is a step boundary at which the ranks decide whether to save or stop.
"""
