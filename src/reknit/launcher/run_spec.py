"""Turns the settings of `reknit run` into a description of the run, and validates it before any process starts.

Settings are copied by name: `order_of` copies those of the whole job into the `JobSubmitted` event, and `agent_program`
copies that event and the settings of this node into the `AgentContext`. A new setting needs code here only if its value
must be converted or combined with other settings.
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

from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.object_store import folder_at
from reknit.checkpoint.storage import is_address
from reknit.config import child_process_env, labels, scaling_goal
from reknit.config.child_process_env import AgentContext, Endpoint, RankOptions
from reknit.config.home import Home, JobFolder, read_secret, secret_check, write_private
from reknit.config.host_discovery import Source, source_of
from reknit.config.resolve import SECRET_ENV
from reknit.config.settings import NodeSettings, Settings
from reknit.events import JobSubmitted
from reknit.run.lifecycle import identity
from reknit.runtime.errors import Unauthorized, UsageError
from reknit.security.key_file import Key, key_path, read_key

from . import broker_lookup, output, process_supervisor
from .local_addresses import check_host, is_loopback, node_name
from .preflight import check_checkpoint_dir, check_data_dir, count_workers
from .rendezvous import Meeting, derive
from .torchrun_flags import Interpretation, name_from
from .user_script import Script

_WILDCARDS = frozenset({"0.0.0.0", "::"})  # noqa: S104  (refused, not bound)
AGENT = "agent"
_LONGEST = 100_000
"""Bytes; Linux takes no more than 128 KiB in one variable, and `train.py data/*` has more files than that."""
_CONVERTED_SETTINGS = (
    "autoscale",
    "checkpoint_dir",
    "gossip",
    "init_from",
    "last_call",
    "nproc_per_node",
    "resume",
    "verify_weights",
)
"""Settings that `order_of` converts, instead of copying them to the field of the same name."""


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    """What to run."""

    job: str
    spec: JobSubmitted  # the submission that this run would make
    here: NodeSettings  # as they were given
    node: str
    identity: str  # what the platform calls the run, "" if it does not say
    labels: dict[str, str]  # what this node says of itself
    hosts: Source | None  # where the list of hosts that take part is read, None: nobody lists them
    secret: str
    module: bool  # True: the script is a module's name
    script: str  # The script as the user typed it.
    ranks: RankOptions
    rendezvous: bool  # The nodes meet through torchrun's rendezvous flags.
    named: bool = False  # `--job` was given, so the command resumes the job's unfinished run.
    secured: bool = False
    ring: bool = False  # `--ring` was given.


@dataclasses.dataclass(frozen=True, slots=True)
class PlaneAt:
    """Where the job's control plane is, as found before anything is started."""

    endpoint: Endpoint | None = None  # a broker that is given, or that of `reknit up`
    folder: JobFolder | None = None  # else the folder whose broker is used or started
    host: str = ""  # address that a broker started here listens on
    port: int = 0  # port of it, 0: any
    standby: bool = False  # a second membership service is kept as well
    meeting: Meeting | None = None  # Set if the nodes meet through torchrun's rendezvous flags.


def random_name(stem: str) -> str:
    """Return a new job name that consists of ``stem`` and 4 random characters."""
    return name_from(stem, suffix=secrets.token_hex(2))


def take_secret(settings: Settings) -> str:
    """Return the secret that the user has given, if any, and remove it from the environment that children inherit."""
    os.environ.pop("REKNIT_SECRET", None)
    control = settings.control
    return read_secret(Path(control.secret_file)) if control.secret_file else control.secret.strip()


def order_of(
    settings: Settings,
    flags: Interpretation,
    script: Script,
    folder: JobFolder,
    *,
    secret: str,
    key: Key | None,
    meeting: Meeting | None,
) -> Order:
    """Work out what to run. The job's directory must exist. ``secret`` is empty unless the user has given one."""
    job = folder.name
    wanted, node, saves = settings.job, settings.node, settings.checkpoint
    if settings.node.host:
        check_host(settings.node.host)
        if settings.node.host in _WILDCARDS:
            raise UsageError(
                f"{settings.node.host} is no address that another machine can reach",
                hint="give --host one of this machine's own addresses (`hostname -I` lists them)",
            )
    resumes = saves.resume not in ("auto", "never")
    if resumes and not (flags.job or meeting):
        raise UsageError(
            "without a name each run is a job of its own, so there is nothing to resume",
            hint="name the job that has the checkpoints: --job NAME (`reknit status --all` lists those known here)",
        )
    if saves.init_from and resumes:
        raise UsageError(
            f"--init-from cannot be combined with --resume {saves.resume}, which loads the weights from a checkpoint",
            hint="remove one of the two flags",
        )
    weights = saves.init_from
    if weights and not is_address(weights):
        weights = os.path.abspath(Path(weights).expanduser())  # noqa: PTH100 - without `..`
    if weights and not folder.run_file.exists():  # else it may go on from a checkpoint, and the file be gone
        weight_files(weights)
    if meeting or (secret and not settings.control.secret_file):
        # Workers receive the job's secret, so it must differ from the shared secret, which other jobs may use.
        secret = derive(meeting.secret if meeting else secret, job, "job")
    secret = secret or _default_secret(folder, key)
    where = str(folder_at(saves.checkpoint_dir or str(folder.checkpoints)))
    check_checkpoint_dir(where, job)
    if node.data_dir:
        check_data_dir(node.data_dir)
    spec = JobSubmitted(
        **child_process_env.matching_fields(JobSubmitted, wanted, saves, without=_CONVERTED_SETTINGS),
        run=f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}",
        script=script.target,
        args=script.args,
        min_nodes=wanted.nnodes.least,
        max_nodes=wanted.nnodes.most,
        nproc_per_node=count_workers(wanted.nproc_per_node),
        secret_check=secret_check(secret, job),
        checkpoint_dir=where,
        checkpoint_keep=saves.keep,
        mode=flags.mode,
        stop_on_repeat=not settings.given("max_restarts"),
        last_call=flags.last_call,
        fresh=saves.resume == "never",
        init_from=weights,
        resume=resumes,
        resume_run=saves.resume if resumes and saves.resume != "latest" else "",
        # where arithmetic may differ the weights do, and nothing is wrong with that
        verify_weights=wanted.verify_weights and wanted.numerics == "strict",
        chaos=wanted.allow_chaos,
        autoscale=_autoscale(wanted.autoscale),
        gossip=wanted.gossip if wanted.nnodes.most > 1 else "off",
    )
    if key is not None:
        check_torch_connections(node, spec)
    at_terminal = sys.stdin is not None and sys.stdin.isatty()
    return Order(
        job=job,
        spec=spec,
        here=node,
        node=node.node or (meeting.node if meeting else node_name()),
        # As with torchrun, a rendezvous command starts a new run even if it is repeated within one Slurm step.
        identity=wanted.run_id if meeting else identity(wanted.run_id, os.environ, at_terminal=at_terminal),
        labels={labels.HOSTNAME: socket.gethostname(), **labels.parse(node.labels)},
        hosts=source_of(node.discover) if node.discover else None,
        secret=secret,
        secured=key is not None,
        ring=wanted.ring,
        module=bool(script.module),
        script=script.typed,
        ranks=msgspec.structs.replace(flags.ranks, allow_remote_ranks=key is None or node.trust_network),
        rendezvous=meeting is not None,
        named=bool(wanted.job),
    )


def key_for(home: Home, at: PlaneAt, job: str) -> Key | None:
    """Return the key that this run will use, if it is good for that; None where nothing is secured."""
    own = str(key_path(home.secure)) if home.secure.exists() else ""
    path = own if at.endpoint is None else at.endpoint.key
    if not path:
        if own:
            output.warn("--nats names no key file: this run is not secured")
        return None
    key = read_key(path)
    if key.role == "reader":
        hint = "have one made that may train: reknit secure node NAME"
        raise Unauthorized(f"the key {key.name!r} is a reader's: it may only look", hint=hint)
    if warning := key.check(job):
        output.warn(warning)
    return key


def check_torch_connections(node: NodeSettings, spec: JobSubmitted) -> None:
    """Reject a run in a secured cluster that needs torch's own connections, unless the network is trusted."""
    if node.trust_network:
        return
    if spec.transport != "tcp":
        feature = f"--transport {spec.transport}"
    elif spec.mode == "restart" and spec.max_nodes > 1:
        feature = "restart mode on several nodes"
    else:
        return
    raise UsageError(
        f"this cluster is secured, but {feature} uses torch's own connections, which are not authenticated",
        hint="if you trust the network and all users of these machines, add --trust-network on every node",
    )


def _default_secret(folder: JobFolder, key: Key | None) -> str:
    if key is None or (folder.path / "secret").exists():  # a job from before `secure init` keeps its own
        return folder.secret()
    return key.for_job(key.secret, folder.name)


def _autoscale(text: str) -> str:
    """A deadline such as 6h counts from now."""
    goal = scaling_goal.parse(text)
    return scaling_goal.text_of(goal.by(time.time()) if goal else None)


def plane_of(settings: Settings, home: Home, folder: JobFolder, meeting: Meeting | None) -> PlaneAt:
    """Find where the job's control plane is: given, where the job's log lies already, `reknit up`, or its own."""
    standalone = settings.torchrun.standalone
    if meeting is not None:
        return PlaneAt(folder=folder if meeting.may_host else None, standby=settings.control.standby, meeting=meeting)
    if settings.control.nats:
        if standalone:
            raise UsageError("--standalone and --nats do not go together", hint="leave one of them out")
        given = broker_lookup.given(settings.control.nats, settings.control.nats_replicas)
        return PlaneAt(given, standby=settings.control.standby)
    own = PlaneAt(folder=folder, host=settings.node.host, port=settings.control.port, standby=settings.control.standby)
    if folder.controlled and not folder.holder().startswith(broker_lookup.READ):
        return own  # another node of this machine takes part already
    up = home.up.endpoint() if home.up.controlled else None
    if standalone or up is None or broker_lookup.folder_of(home, folder) == folder:
        _warn_of_loopback(settings)
        return own
    return PlaneAt(up, standby=settings.control.standby)


def _warn_of_loopback(settings: Settings) -> None:
    if settings.job.nnodes.most > 1 and is_loopback(settings.node.host or "127.0.0.1"):
        output.note("the broker listens on 127.0.0.1: nodes on other machines need --host with an address of this one")


def workers_of(spec: JobSubmitted, nproc: int) -> int:
    """How many workers a node starts with: a job of one node has its spares there, else other nodes bring them."""
    return nproc + (spec.spares if spec.max_nodes == 1 else 0)


def agent_program(
    order: Order, spec: JobSubmitted, *, node: str, endpoint: Endpoint, host: str, folder: JobFolder
) -> process_supervisor.Program:
    """Return the agent's program."""
    here, console = order.here, _console()
    # Only the services use the broker's system account, and the script can read whatever the agent receives.
    endpoint = msgspec.structs.replace(endpoint, system_user="", system_password="")
    converted = ("node", "host", "data_dir", "spares", "script", "args", "labels")
    told = AgentContext(
        **child_process_env.matching_fields(AgentContext, spec, here, without=converted),
        endpoint=endpoint.acting_as("agent", order.job, node),
        job=order.job,
        ring=order.ring,
        node=node,
        secret=order.secret,
        host=host,
        data_dir=str(Path(here.data_dir or folder.home / "data").expanduser().absolute()),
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
        ranks=msgspec.structs.replace(order.ranks, console=console),
    )
    text = child_process_env.to_env(told)
    if len(text) > _LONGEST:
        file = folder.path / f"agent-{node}.json"
        write_private(file, text.encode())
        text = f"@{file}"
    env = {child_process_env.AGENT: text, "REKNIT_TRACE_DIR": str(folder.traces)}
    program = process_supervisor.module(AGENT, "reknit.worker.agent", env)
    return dataclasses.replace(program, pass_fds=console, unset=SECRET_ENV)


def _console() -> tuple[int, ...]:
    """Duplicate this process's stdin, stdout and stderr, which `reknit.cli.main` guarantees to be open."""
    return tuple(os.dup(fd) for fd in range(3))
