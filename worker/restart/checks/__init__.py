"""Checks that a state is worth saving, and that a resume from it is exact.

* ``guard``: ``NumericalGuard`` rolls back after NaN or diverged replicas, which ``numerics`` finds,
  and after the ``flips`` of frozen weights. ``LossWatcher`` reports loss spikes.
* ``restore_check``: ``check_restored`` reads the restored items back, and ``ScriptChanges`` reports
  edits of the script.
* ``edits``: stops a training whose hyperparameters were edited.
* ``resume_check``: ``ResumeCheck`` compares the steps that ``recorder`` has recorded with their
  repetition. ``step_digests`` computes the digests, and ``verdict`` judges them.

The *digests* of a step are hashes of its batch, learning rates, random generators and weights. A
*trace* has one rank's digests by step. A *replay* is an attempt that repeats steps on purpose,
after a numerical fault or in a *resume test* (``--test-resume``). The *verdict* shows the user
whether a resume was exact.
"""
