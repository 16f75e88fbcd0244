"""The environment variables of a rank, with the names and meanings that torchrun gives them.

See https://docs.pytorch.org/docs/stable/elastic/run.html#environment-variables.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import RankOptions
from reknit.config.hosts import split
from reknit.events import WorldChanged


def rank_environment(
    world: WorldChanged,
    rank: int,
    options: RankOptions,
    *,
    max_restarts: int,
    inherited: Mapping[str, str],
) -> dict[str, str]:
    """Return the variables to add to the environment of a rank.

    Args:
        world: The event that starts the attempt.
        rank: Index into ``world.members``.
        options: The options of the rank's node.
        max_restarts: The job's restart limit.
        inherited: The launcher's environment.

    Raises:
        UsageError: If ``--virtual-local-rank`` is set and there is no visible device for the rank.
    """
    members = world.members
    nodes = [member.node for member in members]
    values = layout_environment(
        nodes, rank, options, max_restarts=max_restarts, inherited=inherited
    )
    master_addr, master_port = split(members[0].address)
    values |= {
        "MASTER_ADDR": master_addr,
        "MASTER_PORT": str(master_port),
        "TORCHELASTIC_RESTART_COUNT": str(world.restarts),
    }
    if options.tf_config:
        cluster = {"worker": [member.address for member in members]}
        values["TF_CONFIG"] = json.dumps(
            {"cluster": cluster, "task": {"type": "worker", "index": rank}}
        )
    return values


def layout_environment(
    nodes: Sequence[str],
    rank: int,
    options: RankOptions,
    *,
    max_restarts: int,
    inherited: Mapping[str, str],
) -> dict[str, str]:
    """Return the variables of :func:`rank_environment` that depend only on the layout of ranks.

    ``nodes`` has the node of each rank.
    """
    distinct = list(dict.fromkeys(nodes))
    local_ranks = [index for index, node in enumerate(nodes) if node == nodes[rank]]
    local_rank = local_ranks.index(rank)
    values: dict[str, object] = {
        "RANK": rank,
        "WORLD_SIZE": len(nodes),
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": len(local_ranks),
        "GROUP_RANK": distinct.index(nodes[rank]),
        "GROUP_WORLD_SIZE": len(distinct),
        "ROLE_NAME": options.role,
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": len(nodes),
        "TORCHELASTIC_MAX_RESTARTS": max_restarts,
        "TORCHELASTIC_RUN_ID": options.run_id,
        "TORCHELASTIC_USE_AGENT_STORE": uses_agent_store(len(nodes)),
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": inherited.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", 1),
    }
    if options.virtual_local_rank:
        values |= {
            "LOCAL_RANK": 0,
            "CUDA_VISIBLE_DEVICES": _device(local_rank, inherited.get("CUDA_VISIBLE_DEVICES")),
        }
    return {name: str(value) for name, value in values.items()}


def uses_agent_store(world_size: int) -> bool:
    """Return whether the agent hosts the ``TCPStore`` for the ranks.

    Otherwise the script's rank 0 hosts it.

    The agent does not host the store for a job with a single process, because that process may
    spawn its own ranks and choose its own port. Those ranks would wait indefinitely for the agent
    to listen on that port.
    """
    return world_size > 1


def _device(local_rank: int, visible: str | None) -> str:
    if visible is None:
        return str(local_rank)
    devices = visible.split(",")
    if local_rank >= len(devices):
        raise UsageError(
            f"local rank {local_rank} has no device in CUDA_VISIBLE_DEVICES={visible}",
            hint="reduce --nproc-per-node, or make more devices visible",
        )
    return devices[local_rank].strip()
