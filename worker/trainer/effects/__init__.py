"""Keeps the attributes of a Trainer's objects equal on all workers, and as under plain ``python``.

See "A Trainer in ring mode" in docs/design/integrations.md. ``worker.state.attributes`` defines the
terms, and notices the changes.

* ``slots.SlotEffects`` counts what each slot changes exactly once. It uses ``rules.Rules`` to learn
  how an attribute is updated, and ``combination`` to compute its value.
* ``sharing.SharedAttributes`` gives the other workers what the main process has changed.
"""
