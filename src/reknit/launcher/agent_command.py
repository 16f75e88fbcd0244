"""The agent of this node, as a program to start: what it is told of the run."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

import msgspec

from reknit.config import child_process_env
from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.config.home import JobFolder, write_private
from reknit.events import JobSubmitted

from . import process_supervisor
from .enter_job import workers_of
from .run_spec import Order

AGENT = "agent"
_LONGEST = 100_000
"""Bytes; Linux takes no more than 128 KiB in one variable, and `train.py data/*` has more files than that."""


def program(
    order: Order, spec: JobSubmitted, *, node: str, endpoint: Endpoint, host: str, folder: JobFolder
) -> process_supervisor.Program:
    """Return the agent's program."""
    here, console = order.here, _console()
    told = AgentContext(
        **{
            **child_process_env.of_run(spec, here),
            "endpoint": endpoint.acting_as("agent", order.job, node),
            "job": order.job,
            "ring": order.ring,
            "node": node,
            "secret": order.secret,
            "host": host,
            "data_dir": str(Path(here.data_dir or folder.home / "data").expanduser().absolute()),
        },
        nproc=workers_of(spec, order.spec.nproc_per_node),
        spares=workers_of(spec, 0),
        script=order.script,
        args=order.spec.args,
        module=order.module,
        identity=order.identity,
        labels=order.labels,
        log_dir=str(folder.logs),
        log_bytes=here.log_size << 20,
        memory_bytes=here.memory << 20,
        preload=here.preload,
        threads=here.threads,
        gossip=spec.gossip,
        ranks=msgspec.structs.replace(order.ranks, console=console),
    )
    text = child_process_env.to_env(told)
    if len(text) > _LONGEST:
        file = folder.path / f"agent-{node}.json"
        write_private(file, text.encode())
        text = f"@{file}"
    env = {child_process_env.AGENT: text, "REKNIT_TRACE_DIR": str(folder.traces)}
    return dataclasses.replace(process_supervisor.module(AGENT, "reknit.worker.agent", env), pass_fds=console)


def _console() -> tuple[int, ...]:
    """Duplicate this process's stdin, stdout and stderr, which `reknit.cli.main` guarantees to be open."""
    return tuple(os.dup(fd) for fd in range(3))
