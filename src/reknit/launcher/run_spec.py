"""Turns the settings of `reknit run` into a description of the run, and validates it before any process starts.

Settings are copied by name. `build_launch_spec` copies the job-wide settings into the
`JobSubmitted` event, and `agent_program` copies that event and this node's settings into the
`AgentContext`. A new setting needs code here only if its value must be converted or combined with
other settings.
"""

from __future__ import annotations

import dataclasses
import os
import secrets
import socket
import sys
import time
from pathlib import Path

import msgspec

from reknit._utils import output
from reknit._utils.errors import Unauthorized, UsageError
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.storage import is_address
from reknit.config import child_process_env, labels, scaling_goal
from reknit.config.child_process_env import AgentContext, Endpoint, RankOptions
from reknit.config.home import Home, JobDirectory, read_secret, secret_check, write_private
from reknit.config.host_discovery import Source, source_of
from reknit.config.resolve import MEMORY_LIMIT, SECRET_ENV
from reknit.config.settings import NodeSettings, Settings
from reknit.config.torchrun_flags import TorchrunConfig
from reknit.deploy import broker_lookup, process_supervisor
from reknit.deploy.local_addresses import WILDCARDS, check_host, is_loopback, node_name
from reknit.deploy.rendezvous import RendezvousRole, derive
from reknit.events import JobSubmitted
from reknit.job.run.lifecycle import scheduler_run_id
from reknit.security.key_file import Key, key_path, read_key

from .history_options import create_request
from .preflight import check_checkpoint_dir, check_data_dir, count_workers
from .user_script import Script

AGENT = "agent"
_MAX_ENV_BYTES = 100_000
"""Size in bytes above which the agent's context is passed in a file.

Linux limits a variable to 128 KiB.
"""
_CONVERTED_SETTINGS = (
    "autoscale",
    "checkpoint_dir",
    "gossip",
    "init_from",
    "last_call",
    "nproc_per_node",
    "resume",
)
"""The settings whose values must be converted before they are stored in the `JobSubmitted`
event.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class LaunchSpec:
    """The validated configuration of one `reknit run` command, including the script and the node's settings."""

    job: str
    spec: JobSubmitted  # The event to publish if this command starts a new run.
    here: NodeSettings  # This node's settings.
    node: str
    identity: str  # The scheduler's ID of the run; empty if there is none.
    labels: dict[str, str]  # This node's labels.
    hosts: Source | None  # The source of the host list from `--discover`, if any.
    secret: str
    module: bool  # Whether `script` is a module name.
    script: str  # The script as the user typed it.
    ranks: RankOptions
    rendezvous: bool  # The nodes meet through torchrun's rendezvous flags.
    # The name identifies the training, so the command resumes the job's unfinished run.
    named: bool = False
    secured: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class ControlPlaneLocation:
    """The location of the job's control plane, determined before any process is started."""

    endpoint: Endpoint | None = None  # The broker of `--nats` or `reknit up`.
    # Without an endpoint, the directory whose broker is used or started.
    directory: JobDirectory | None = None
    host: str = ""  # Listen address, if this launcher starts the broker.
    port: int = 0  # Listen port; 0 selects one automatically.
    # Set if the nodes meet through torchrun's rendezvous flags.
    meeting: RendezvousRole | None = None


def new_run_id() -> str:
    """Return a unique ID that sorts by the time of submission."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"


def take_secret(settings: Settings) -> str:
    """Return the user's shared secret, if any, and unset `REKNIT_SECRET` so that child processes do not inherit it."""
    os.environ.pop("REKNIT_SECRET", None)
    control = settings.control
    return read_secret(Path(control.secret_file)) if control.secret_file else control.secret.strip()


def build_launch_spec(
    settings: Settings,
    flags: TorchrunConfig,
    script: Script,
    directory: JobDirectory,
    *,
    secret: str,
    key: Key | None,
    meeting: RendezvousRole | None,
) -> LaunchSpec:
    """Build and validate the configuration of a `reknit run` command from its settings and script.

    The job's directory must exist. If ``secret`` is empty, a default secret is used.
    """
    job = directory.name
    job_settings = settings.job
    node = settings.node
    checkpointing = settings.checkpoint
    if settings.node.host:
        check_node_address(settings.node.host)
    resumes = checkpointing.resume not in ("auto", "never")
    if resumes and not (flags.job or meeting):
        raise UsageError(
            "--resume needs a job name, because each unnamed run is a new job",
            hint="add --job NAME (`reknit status --all` lists the jobs on this machine)",
        )
    if checkpointing.init_from and resumes:
        raise UsageError(
            f"--init-from cannot be combined with --resume {checkpointing.resume}, which also "
            "loads weights",
            hint="remove one of the two flags",
        )
    weights = checkpointing.init_from
    if weights and not is_address(weights):
        weights = os.path.abspath(Path(weights).expanduser())  # noqa: PTH100 - unlike Path.absolute, this removes `..`
    if weights and not directory.run_file.exists():  # A job that resumes no longer needs the file.
        weight_files(weights)
    _check_node_counts(settings)
    _check_reduction(settings)
    _check_rollback(settings, has_name=bool(flags.job or meeting))
    secret = (
        derive(meeting.secret, job, "job")
        if meeting
        else job_secret(settings, secret, directory, key)
    )
    where = str(storage_path(checkpointing.checkpoint_dir or str(directory.checkpoints)))
    check_checkpoint_dir(where, job)
    if node.data_dir:
        check_data_dir(node.data_dir)
    spec = JobSubmitted(
        **child_process_env.matching_fields(
            JobSubmitted, job_settings, checkpointing, without=_CONVERTED_SETTINGS
        ),
        run=new_run_id(),
        script=script.target,
        args=script.args,
        min_nodes=job_settings.nnodes.least,
        max_nodes=job_settings.nnodes.most,
        node_counts=job_settings.nnodes.counts,
        nproc_per_node=count_workers(job_settings.nproc_per_node),
        secret_check=secret_check(secret, job),
        checkpoint_dir=where,
        checkpoint_keep=checkpointing.keep,
        mode=settings.mode,
        stop_on_repeat=not settings.given("max_restarts"),
        require_hang_detection=job_settings.stuck_after > 0 or settings.given("hang_alert_after"),
        last_call=flags.last_call,
        join_timeout=flags.join_timeout,
        fresh=checkpointing.resume == "never",
        init_from=weights,
        resume=resumes,
        resume_run=checkpointing.resume if resumes and checkpointing.resume != "latest" else "",
        history_request=create_request(
            checkpointing.rollback_to, checkpointing.skip_steps, resume=checkpointing.resume
        ),
        chaos=job_settings.allow_chaos,
        autoscale=_autoscale(job_settings.autoscale),
        gossip=job_settings.gossip if job_settings.nnodes.most > 1 else "off",
    )
    if node.reduction_servers and not job_settings.ring:
        # `State` uses servers only on request. The request is part of the run, so that the ranks of
        # all nodes agree.
        spec = msgspec.structs.replace(spec, reduction="servers")
    if key is not None:
        check_torch_connections(node, spec)
    at_terminal = sys.stdin is not None and sys.stdin.isatty()
    return LaunchSpec(
        job=job,
        spec=spec,
        here=node,
        node=node.node or (meeting.node if meeting else node_name()),
        # As with torchrun, a rendezvous command starts a new run even if it is repeated within one
        # Slurm step.
        identity=job_settings.run_id
        if meeting
        else scheduler_run_id(job_settings.run_id, os.environ, at_terminal=at_terminal),
        labels={labels.HOSTNAME: socket.gethostname(), **labels.parse(node.labels)},
        hosts=source_of(node.discover) if node.discover else None,
        secret=secret,
        secured=key is not None,
        module=bool(script.module),
        script=script.typed,
        ranks=msgspec.structs.replace(
            flags.ranks, allow_remote_ranks=key is None or node.trust_network
        ),
        rendezvous=meeting is not None,
        named=bool(job_settings.job),
    )


def check_node_address(host: str) -> None:
    """Raise `UsageError` unless this machine can listen on `host`, and other machines can use it as an address."""
    check_host(host)
    if host in WILDCARDS:
        raise UsageError(
            f"invalid --host {host}: other machines cannot connect to a wildcard address",
            hint="set --host to one of this machine's own addresses (`hostname -I` lists them)",
        )


def key_for(home: Home, at: ControlPlaneLocation, job: str) -> Key | None:
    """Load and validate the credentials for running `job` in a secured cluster, or return None if it is unsecured."""
    own = str(key_path(home.secure)) if home.secure.exists() else ""
    path = own if at.endpoint is None else at.endpoint.key
    if not path:
        if own:
            output.warn("this run is not secured, because --nats is not a credentials file")
        return None
    key = read_key(path)
    if key.role == "reader":
        hint = "create credentials that can train with `reknit secure node NAME`"
        raise Unauthorized(f"the credentials {key.name!r} are read-only", hint=hint)
    if warning := key.check(job):
        output.warn(warning)
    return key


def check_torch_connections(node: NodeSettings, spec: JobSubmitted) -> None:
    """Raise `UsageError` if a run in a secured cluster would use PyTorch's unauthenticated connections.

    `--trust-network` disables this check.
    """
    if node.trust_network:
        return
    if spec.transport != "tcp":
        feature = f"--transport {spec.transport}"
    elif spec.mode == "restart" and spec.max_nodes > 1:
        feature = "restart mode on several nodes"
    else:
        return
    raise UsageError(
        f"this cluster is secured, but {feature} uses torch's own connections, which are not "
        "authenticated",
        hint=(
            "if you trust the network and all users of these machines, add --trust-network on "
            "every node"
        ),
    )


def _check_node_counts(settings: Settings) -> None:
    nodes = settings.job.nnodes
    if nodes.counts and settings.mode == "ring":
        raise UsageError(
            f"--nnodes {nodes} cannot be combined with --ring, which trains on any number of "
            "nodes in a range",
            hint=(
                f"use --nnodes {nodes.least}:{nodes.most}; in ring mode, the global batch is the "
                "same at every size"
            ),
        )


def _check_rollback(settings: Settings, *, has_name: bool) -> None:
    if settings.checkpoint.rollback_to is None:
        return
    if not has_name:
        raise UsageError(
            "--rollback-to needs a job name, because each unnamed run is a new job",
            hint="add --job NAME (`reknit status --all` lists the jobs on this machine)",
        )
    if settings.checkpoint.resume == "never":
        raise UsageError(
            "--rollback-to cannot be combined with --resume never",
            hint="remove one of the two flags",
        )


def _check_reduction(settings: Settings) -> None:
    job = settings.job
    local_servers = settings.node.reduction_servers
    if job.transport != "tcp" and (job.reduction == "servers" or local_servers):
        raise UsageError(
            f"reduction servers cannot be combined with --transport {job.transport}",
            hint="use --transport tcp",
        )
    if job.reduction == "ring" and local_servers:
        raise UsageError(
            "--reduction ring does not use --reduction-servers", hint="remove one of the two flags"
        )


def job_secret(settings: Settings, secret: str, directory: JobDirectory, key: Key | None) -> str:
    """Return the secret of a job.

    `secret` is the result of `take_secret`, which is empty if the user gave none.
    """
    if secret:
        # Workers receive the job's secret, so it must differ from REKNIT_SECRET, which other jobs
        # may use.
        return secret if settings.control.secret_file else derive(secret, directory.name, "job")
    # A job created before `secure init` keeps its secret.
    if key is None or (directory.path / "secret").exists():
        return directory.secret()
    return key.for_job(key.secret, directory.name)


def _autoscale(text: str) -> str:
    """Normalize an autoscaling goal, converting a relative deadline such as 6h into an absolute time."""
    goal = scaling_goal.parse(text)
    return scaling_goal.text_of(goal.by(time.time()) if goal else None)


def locate_control_plane(
    settings: Settings, home: Home, directory: JobDirectory, meeting: RendezvousRole | None
) -> ControlPlaneLocation:
    """Determine which NATS broker a job uses.

    In order of precedence, this is the broker of a rendezvous, the broker given by `--nats`, the
    job's existing broker, the broker of `reknit up`, or a new broker.
    """
    standalone = settings.torchrun.standalone
    if meeting is not None:
        return ControlPlaneLocation(
            directory=directory if meeting.may_host else None, meeting=meeting
        )
    if settings.control.nats:
        if standalone:
            raise UsageError(
                "--standalone cannot be combined with --nats", hint="remove one of the two flags"
            )
        given = broker_lookup.given(settings.control.nats, settings.control.nats_replicas)
        return ControlPlaneLocation(given)
    own = ControlPlaneLocation(
        directory=directory, host=settings.node.host, port=settings.control.port
    )
    if directory.controlled and not directory.holder().startswith(broker_lookup.READ):
        return own  # Another launcher on this machine already runs the job's broker.
    up = home.up.endpoint() if home.up.controlled else None
    if standalone or up is None or broker_lookup.store_directory(home, directory) == directory:
        _warn_of_loopback(settings)
        return own
    return ControlPlaneLocation(up)


def _warn_of_loopback(settings: Settings) -> None:
    if settings.job.nnodes.most > 1 and is_loopback(settings.node.host or "127.0.0.1"):
        output.note(
            "the broker listens only on 127.0.0.1; to let other machines join, add --host with "
            "this machine's address"
        )


def count_node_workers(spec: JobSubmitted, nproc: int) -> int:
    """Return the number of workers that a node starts.

    In a single-node ring job, this includes the spares.
    """
    return nproc + (spec.spares if spec.max_nodes == 1 else 0)


def agent_program(
    order: LaunchSpec,
    spec: JobSubmitted,
    *,
    node: str,
    endpoint: Endpoint,
    host: str,
    directory: JobDirectory,
) -> process_supervisor.Program:
    """Return the command and environment for starting this node's agent, which supervises the workers."""
    here = order.here
    console = _console()
    # Only the services use the broker's system account, and the script can read whatever the agent
    # receives.
    endpoint = msgspec.structs.replace(endpoint, system_user="", system_password="")
    converted = ("node", "host", "data_dir", "mode", "script", "args", "labels")
    context = AgentContext(
        **child_process_env.matching_fields(AgentContext, spec, here, without=converted),
        endpoint=endpoint.acting_as("agent", order.job, node),
        job=order.job,
        mode=spec.mode,
        node=node,
        secret=order.secret,
        host=host,
        data_dir=str(Path(here.data_dir or directory.home / "data").expanduser().absolute()),
        nproc=count_node_workers(spec, order.spec.nproc_per_node),
        script=order.script,
        args=order.spec.args,
        module=order.module,
        identity=order.identity,
        labels=order.labels,
        log_dir=str(directory.logs),
        log_bytes=here.log_size << 20,
        memory_bytes=int(os.environ.get(MEMORY_LIMIT, "0")) << 20,
        ranks=msgspec.structs.replace(order.ranks, console=console),
    )
    text = child_process_env.to_env(context)
    if len(text) > _MAX_ENV_BYTES:
        file = directory.path / f"agent-{node}.json"
        write_private(file, text.encode())
        text = f"@{file}"
    env = {child_process_env.AGENT: text, "REKNIT_TRACE_DIR": str(directory.traces)}
    program = process_supervisor.module(AGENT, "reknit.worker.agent", env)
    return dataclasses.replace(program, pass_fds=console, unset=SECRET_ENV)


def _console() -> tuple[int, ...]:
    """Duplicate this process's stdin, stdout and stderr, which `reknit.cli.main` guarantees to be open."""
    return tuple(os.dup(fd) for fd in range(3))
