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
    """Let the DDP communication hooks sum their gradients on the run's reduction servers.

    Each rank calls this once, at the start of its first training, after it has registered the
    hooks. It runs no collective.

    Args:
        hooks: The hooks of the declared DDP models. The eligible ones receive the servers.
        context: The rank's configuration.
        group: The process group of all ranks.
        agent: The socket to the node's agent, which must stay open while the servers are in use.
        attached: The agent's reply to this rank's registration, with the servers known by then.

    Returns:
        None if no hook may use servers. Otherwise, the caller must pass later server events to the
        result's ``pool``, and call its ``agree`` on all ranks whenever it is outdated on any rank.
    """
    _warn_about_unused_options(hooks, context, group)
    eligible = hooks.eligible_for_servers()
    if not eligible:
        return None

    servers = RankServers(context, group, agent, sum(hook.gradient_bytes for hook in eligible))
    for event in attached.servers:
        servers.pool.on_event(event)
    hooks.use(servers)
    return servers


def _warn_about_unused_options(hooks: OrderedHooks, context: WorkerContext, group: Group) -> None:
    if context.gradient_dtype == "bf16" and not hooks.states:
        group.report(
            "warning: --gradient-dtype bf16 has no effect, because State has no "
            "DistributedDataParallel model"
        )
    if context.reduction == "servers" and not hooks.eligible_for_servers():
        group.report(
            "warning: --reduction servers has no effect, because State has no "
            "DistributedDataParallel model that spans all ranks"
        )
