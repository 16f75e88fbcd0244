"""Runs the Trainer of a framework in a ring. It knows no framework, and the ring does not know it.

Start with `trainer_loop`, which has the steps. An integration opens a `trainer_ring` with `driver`.
See "A Trainer in ring mode" in docs/design/integrations.md.

* `data` gives each worker its micro-batches from the Trainer's own loader.
* `effects` keeps the script's objects equal on all workers.
* `roles` selects the main process, and lets another worker succeed it.
"""
