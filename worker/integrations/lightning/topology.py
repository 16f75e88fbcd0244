"""Corrects the numbers of nodes and devices of a ``Trainer`` if they do not match the world size."""

from __future__ import annotations

import importlib
import os
from typing import Any

from reknit.worker.state.group import report

from . import _compat


def match_world_size(trainer: Any) -> int | None:
    """Adapt the strategy before its setup, and return the world size of a multi-node layout that was replaced."""
    strategy = trainer.strategy
    package = _compat.package_of(trainer)
    environment = getattr(strategy, "cluster_environment", None)
    environments = importlib.import_module(f"{package.__name__}.plugins.environments")
    if not isinstance(environment, environments.TorchElasticEnvironment):
        return None
    world_size = environment.world_size()
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    has_mesh = isinstance(strategy, package.strategies.ModelParallelStrategy)
    data_parallel, tensor_parallel = _compat.mesh_shape(strategy) if has_mesh else (None, None)
    declared = int((data_parallel or trainer.num_nodes) * (tensor_parallel or trainer.num_devices))
    if declared == world_size or world_size % devices:
        return None
    # One node is only Lightning's default.
    is_deliberate = trainer.num_nodes > 1 or data_parallel is not None
    _compat.set_num_nodes(strategy, world_size // devices, devices)
    if devices > trainer.num_devices:
        strategy.parallel_devices = trainer.accelerator.get_parallel_devices(
            trainer.accelerator.parse_devices(devices)
        )
    else:
        strategy.parallel_devices = strategy.parallel_devices[:devices]
    if has_mesh:
        _compat.set_data_parallel_size(strategy, world_size // (tensor_parallel or devices))
    if trainer.is_global_zero:
        report(
            f"set the Trainer's num_nodes to {trainer.num_nodes} and its devices to {devices}, to "
            "match the job"
        )
    return declared if is_deliberate else None
