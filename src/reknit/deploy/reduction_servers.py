"""Builds the commands that start reduction servers."""

from __future__ import annotations

import dataclasses

import msgspec

from reknit.config import child_process_env
from reknit.config.child_process_env import Endpoint, ServerContext
from reknit.config.home import JobDirectory
from reknit.config.resolve import SECRET_ENV
from reknit.config.settings import NodeSettings

from . import process_supervisor
from .process_supervisor import Program


def server_program(
    name: str,
    directory: JobDirectory,
    node_settings: NodeSettings,
    *,
    endpoint: Endpoint,
    host: str,
    secret: str,
) -> Program:
    """Return the command and environment of a reduction server for the job in `directory`.

    The server has the permissions of a node, because it sees the same data.
    """
    endpoint = msgspec.structs.replace(endpoint, system_user="", system_password="")
    context = ServerContext(
        endpoint=endpoint.acting_as("agent", directory.name, name),
        job=directory.name,
        name=name,
        secret=secret,
        host=host,
        grace=node_settings.grace,
        encrypt_links=node_settings.encrypt_links,
    )
    env = {
        child_process_env.REDUCTION_SERVER: child_process_env.to_env(context),
        "REKNIT_TRACE_DIR": str(directory.traces),
    }
    program = process_supervisor.module(
        name, "reknit.services.reduction", env, directory.logs / f"{name}.log"
    )
    return dataclasses.replace(program, unset=SECRET_ENV)


async def has_drained(code: int) -> bool:
    """Return whether a server has exited on request, in which case it is not restarted."""
    return code == 0
