"""Corrects a ``Trainer``'s numbers of nodes and devices if they do not match the world size."""

from __future__ import annotations

import importlib
import os
from typing import Any

from reknit.worker.state.group import report

from . import _compat


def match_world_size(trainer: Any) -> int | None:
    """Change the strategy's numbers of nodes and devices to those of the job, before its setup.

    For example, ``Trainer(num_nodes=4, devices=8)`` in a job with 2 nodes of 8 ranks is changed to
    ``num_nodes=2``. The result is 32, so that the run can keep the intended global batch size.

    Returns:
        The world size for which the script has chosen its batch settings, or None if the script
        names no size that overrides the job's. None does not imply that the strategy is unchanged.
    """
    strategy = trainer.strategy
    package = _compat.package_of(trainer)
    environment = getattr(strategy, "cluster_environment", None)
    environments = importlib.import_module(f"{package.__name__}.plugins.environments")
    if not isinstance(environment, environments.TorchElasticEnvironment):
        return None

    world_size = environment.world_size()
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    has_mesh = isinstance(strategy, package.strategies.ModelParallelStrategy)
    mesh = _compat.mesh_shape(strategy) if has_mesh else _compat.MeshShape()
    declared = _declared_world_size(trainer, mesh)
    if declared == world_size:
        return None
    if world_size % devices != 0:
        return None  # The nodes differ in size, which `num_nodes * devices` cannot express.

    # `num_nodes=1` is Lightning's default, so it does not show which size the script intends.
    is_explicit = trainer.num_nodes > 1 or mesh.data_parallel is not None
    intended_world_size = declared if is_explicit else None

    _compat.set_num_nodes(strategy, world_size // devices, devices)
    if devices > trainer.num_devices:
        parsed = trainer.accelerator.parse_devices(devices)
        strategy.parallel_devices = trainer.accelerator.get_parallel_devices(parsed)
    else:
        strategy.parallel_devices = strategy.parallel_devices[:devices]
    if has_mesh:
        tensor_parallel = mesh.tensor_parallel or devices
        _compat.set_data_parallel_size(strategy, world_size // tensor_parallel)

    if trainer.is_global_zero:
        report(
            f"set the Trainer's num_nodes to {trainer.num_nodes} and its devices to {devices}, to "
            "match the job"
        )
    return intended_world_size


def _declared_world_size(trainer: Any, mesh: _compat.MeshShape) -> int:
    # By default, Lightning uses data parallelism across nodes, and tensor parallelism within them.
    data_parallel = mesh.data_parallel or trainer.num_nodes
    tensor_parallel = mesh.tensor_parallel or trainer.num_devices
    return int(data_parallel * tensor_parallel)
