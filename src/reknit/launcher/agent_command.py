"""Builds the command and the configuration of this node's agent."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

import msgspec

from reknit._utils.errors import UsageError
from reknit.config import child_process_env
from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.config.home import JobDirectory, write_private
from reknit.config.resolve import MEMORY_LIMIT, SECRET_ENV
from reknit.deploy import process_supervisor
from reknit.events import JobSubmitted

from .run_spec import LaunchSpec

AGENT = "agent"
_MAX_ENV_BYTES = 100_000
"""Size in bytes above which the agent's context is passed in a file.

Linux limits a variable to 128 KiB.
"""


def count_node_workers(spec: JobSubmitted, nproc: int) -> int:
    """Return the number of workers that a node starts.

    In a single-node ring job, this includes the spares.
    """
    if spec.max_nodes == 1:
        return nproc + spec.spares
    return nproc


def agent_program(
    launch: LaunchSpec,
    joined_run: JobSubmitted,
    *,
    node: str,
    endpoint: Endpoint,
    host: str,
    directory: JobDirectory,
) -> process_supervisor.Program:
    """Return the command and environment of this node's agent, which supervises the workers.

    `joined_run` supplies the settings of the job, and may differ from the run that this node has
    requested. This duplicates the console's descriptors, and writes the agent's configuration to a
    file if it is too large for the environment.
    """
    requested_run = launch.spec
    node_settings = launch.node_settings
    memory_bytes = _memory_limit_bytes()
    console = _duplicate_console()
    data_dir = Path(node_settings.data_dir or directory.home / "data")
    # Only the services use the broker's system account, and the script can read whatever the agent
    # receives.
    endpoint = msgspec.structs.replace(endpoint, system_user="", system_password="")
    converted = ("node", "host", "data_dir", "mode", "script", "args", "labels")
    context = AgentContext(
        **child_process_env.matching_fields(
            AgentContext, joined_run, node_settings, without=converted
        ),
        endpoint=endpoint.acting_as("agent", launch.job, node),
        job=launch.job,
        mode=joined_run.mode,
        node=node,
        secret=launch.secret,
        host=host,
        data_dir=str(data_dir.expanduser().absolute()),
        nproc=count_node_workers(joined_run, requested_run.nproc_per_node),
        script=launch.script,
        args=requested_run.args,
        module=launch.module,
        identity=launch.identity,
        labels=launch.labels,
        log_dir=str(directory.logs),
        memory_bytes=memory_bytes,
        ranks=msgspec.structs.replace(launch.ranks, console=console),
    )

    text = child_process_env.to_env(context)
    if len(text) > _MAX_ENV_BYTES:
        file = directory.path / f"agent-{node}.json"
        write_private(file, text.encode())
        text = f"@{file}"
    env = {child_process_env.AGENT: text, "REKNIT_TRACE_DIR": str(directory.traces)}
    program = process_supervisor.module(AGENT, "reknit.worker.agent", env)
    return dataclasses.replace(program, pass_fds=console, unset=SECRET_ENV)


def _duplicate_console() -> tuple[int, ...]:
    """Duplicate stdin, stdout and stderr, which `reknit.cli.main` guarantees to be open."""
    return tuple(os.dup(fd) for fd in range(3))


def _memory_limit_bytes() -> int:
    mebibytes = os.environ.get(MEMORY_LIMIT) or "0"
    try:
        return int(mebibytes) << 20
    except ValueError:
        raise UsageError(
            f"invalid {MEMORY_LIMIT}={mebibytes}: expected a whole number of MiB"
        ) from None
