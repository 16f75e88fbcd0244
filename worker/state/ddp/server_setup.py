"""Connects the DDP communication hooks to reduction servers, and warns about unused options."""

from __future__ import annotations

import socket

from reknit.config.child_process_env import WorkerContext
from reknit.worker.process import agent_channel
from reknit.worker.state.group import Group

from .ordered_reduction import OrderedHooks
from .reduction_servers import RankServers


def connect_servers(
    hooks: OrderedHooks,
    context: WorkerContext,
    group: Group,
    agent: socket.socket,
    attached: agent_channel.Attached,
) -> RankServers | None:
    """Connect the communication hooks to the run's servers, or return None if none is eligible."""
    if context.gradient_dtype == "bf16" and not hooks.states:
        group.report(
            "warning: --gradient-dtype bf16 has no effect, because State has no "
            "DistributedDataParallel model"
        )
    eligible = hooks.eligible_for_servers()
    if not eligible:
        if context.reduction == "servers":
            group.report(
                "warning: --reduction servers has no effect, because State has no "
                "DistributedDataParallel model that spans all ranks"
            )
        return None

    servers = RankServers(context, group, agent, sum(hook.gradient_bytes for hook in eligible))
    for event in attached.servers:
        servers.pool.on_event(event)
    hooks.use(servers)
    return servers
