"""Keeps the attributes of a Trainer's objects equal on all workers, and as under plain ``python``.

See "A Trainer in ring mode" in docs/design/integrations.md. ``worker.state.attributes`` defines the
terms, and notices the changes.

* ``slots.SlotEffects`` lets a slot change only what has a merge rule. ``effects`` reads and writes
  the values, ``rules`` finds their rules, and ``merging`` applies them. ``advice`` has the error.
* ``sharing.SharedAttributes`` gives the other workers what the main process has changed.
"""
