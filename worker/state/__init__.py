"""``reknit.State``: the declared training state of both modes, and how it is saved.

Start with ``session.py``, which shows what a rank does. docs/design/state.md gives the reasons.

* The *agent* supervises the ranks of a node. An *attempt* is one start of the ranks.
* The *items* are the objects that the script has passed to ``State``.
* A *training* is an outermost ``state.loop()``, or one call of a Trainer. A restarted script
  *skips* the trainings that had finished: they run no steps, and restore their final states.
* A *step* is one iteration of the innermost loop. An *update* is a call of ``optimizer.step()``.
* A *snapshot* is a copy of the state in shared memory, of which each rank writes one *part*.
  A *checkpoint* is a snapshot that is also written to storage.
* A *coordination point* is a step boundary at which the ranks decide whether to save or stop.
* All ranks must call the functions that are marked *collective*, in the same order.
"""
