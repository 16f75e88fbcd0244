"""Integrations with other training frameworks.

- `transformers` and `lightning` attach a Trainer to ``State``. Each offers ``attach`` to scripts,
  and ``train_attached`` to ``--attach``. `trainers` has what they share.
- `ring_setup` adapts a script's setup to ring mode. `ring_role` makes its guards hold on one
  worker. ``worker.trainer`` has what a ring needs for the Trainer of any framework.
- `horovod` and `horovod_elastic` implement Horovod's API.
- `accelerate_config` is a program that reads a configuration of ``accelerate launch``.

A *saved state* is a snapshot or checkpoint of reknit. A *Trainer's checkpoint* is one that the
framework writes itself.
"""
