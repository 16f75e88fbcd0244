"""Saves and restores the position of ``state.loop()`` calls.

The interface is ``nested_loops.Loops`` for a script, ``trainer_loops.TrainerLoops`` for a framework
that owns the loop, and the functions in ``loaders``, which examine an iterable.

* The *iterable* is the argument of ``state.loop()``. A *stream* is one without access by index.
* A loop's *depth* is the number of loops around it, and its *ordinal* is the number of loops that
  preceded it in the same iteration of the enclosing loop. Its *frame* is its saved position.
* A *replay* produces the consumed items again, and discards them.
* A *resize* is a restart at a different world size.
* A *generator* is a random number generator (RNG), and a *worker* is a process of a ``DataLoader``.
* The *pipeline* of an iterable consists of the wrappers, loaders, samplers and streams inside it.
  Its *variables* are their generators, integers and index lists.

See docs/design/state.md and docs/design/restart-mode.md.
"""
