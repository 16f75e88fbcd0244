"""What a run is to do, worked out and checked from the settings before anything is started."""

from __future__ import annotations

import dataclasses
import os
import secrets
import socket
import sys
import time
from pathlib import Path

from reknit.cli import find_or_start_broker, output
from reknit.core.checkpoint.object_store import folder_at
from reknit.core.checkpoint.storage_interface import is_address
from reknit.core.discovery import labels
from reknit.core.discovery.read_hosts import Source, source_of
from reknit.core.errors import Unauthorized, UsageError
from reknit.core.events import JobSubmitted
from reknit.core.events.subjects import MAX_NAME
from reknit.core.run.platform_run_id import identity
from reknit.core.security.key_file import Key, key_path, read_key
from reknit.core.settings import scaling_goal
from reknit.core.settings.child_process_env import Endpoint
from reknit.core.settings.home import Home, JobFolder, read_secret, secret_check
from reknit.core.settings.settings import AUTO, NodeSettings, Settings, usable_cores
from reknit.formats.find_weight_files import weight_files

from .find_script import Script
from .local_addresses import check_host, is_loopback, node_name
from .preflight import check_checkpoint_dir, check_data_dir

_WILDCARDS = frozenset({"0.0.0.0", "::"})  # noqa: S104  (refused, not bound)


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


def job_name(settings: Settings, script: Script) -> str:
    """The job's name: the one given, else the script's stem and 4 random letters."""
    if settings.job.job:
        return settings.job.job
    stem = "".join(c if c.isascii() and (c.isalnum() or c in "_-") else "-" for c in script.stem).strip("-_") or "job"
    return f"{stem[: MAX_NAME - 5]}-{secrets.token_hex(2)}"


def order_of(settings: Settings, script: Script, job: str, folder: JobFolder, key: Key | None = None) -> Order:
    """Work out what to run; the job's folder exists."""
    wanted, node, saves = settings.job, settings.node, settings.checkpoint
    if settings.node.host:
        check_host(settings.node.host)
        if settings.node.host in _WILDCARDS:
            raise UsageError(
                f"{settings.node.host} is no address that another machine can reach",
                hint="give --host one of this machine's own addresses (`hostname -I` lists them)",
            )
    if saves.fresh and (saves.resume or saves.resume_run):
        raise UsageError("--fresh begins anew, --resume goes on: they do not go together", hint="leave one of them out")
    if (saves.resume or saves.resume_run) and not wanted.job:
        raise UsageError(
            "without a name each run is a job of its own, so there is nothing to resume",
            hint="name the job that has the checkpoints: --job NAME (`reknit status --all` lists those known here)",
        )
    if saves.init_from and (saves.resume or saves.resume_run):
        raise UsageError(
            "--init-from begins a new run with other weights: it does not go with --resume",
            hint="with --resume the run's own go on",
        )
    weights = saves.init_from
    if weights and not is_address(weights):
        weights = os.path.abspath(Path(weights).expanduser())  # noqa: PTH100 - without `..`
    if weights and not folder.run_file.exists():  # else it may go on from a checkpoint, and the file be gone
        weight_files(weights)
    secret = _secret(settings, folder, key)
    nproc = usable_cores() if wanted.nproc_per_node == AUTO else wanted.nproc_per_node
    where = str(folder_at(saves.checkpoint_dir or str(folder.checkpoints)))
    check_checkpoint_dir(where, job)
    if node.data_dir:
        check_data_dir(node.data_dir)
    spec = JobSubmitted(
        run=f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}",
        script=script.target,
        args=script.args,
        slots=wanted.slots,
        seed=wanted.seed,
        min_nodes=wanted.nnodes.least,
        max_nodes=wanted.nnodes.most,
        nproc_per_node=nproc,
        spares=wanted.spares,
        secret_check=secret_check(secret, job),
        checkpoint_dir=where,
        checkpoint_every_steps=saves.checkpoint_every_steps,
        checkpoint_every_seconds=saves.checkpoint_every_seconds,
        checkpoint_overhead=saves.checkpoint_overhead,
        checkpoint_keep=saves.keep,
        keep_best=saves.keep_best,
        mode="ring" if wanted.ring else "undecided",
        max_restarts=wanted.max_restarts,
        stuck_after=wanted.stuck_after,
        last_call=wanted.last_call,
        fresh=saves.fresh,
        init_from=weights,
        resume=saves.resume or bool(saves.resume_run),
        resume_run=saves.resume_run,
        # where arithmetic may differ the weights do, and nothing is wrong with that
        verify_weights=wanted.verify_weights and wanted.numerics == "strict",
        transport=wanted.transport,
        numerics=wanted.numerics,  # type: ignore[arg-type]  # the setting takes no other words
        chaos=wanted.allow_chaos,
        autoscale=_autoscale(wanted.autoscale),
        foresee=wanted.foresee,  # type: ignore[arg-type]  # the same
        gossip=wanted.gossip if wanted.nnodes.most > 1 else "off",  # type: ignore[arg-type]  # the same
    )
    return Order(
        job=job,
        spec=spec,
        here=node,
        node=node.node or node_name(),
        identity=identity(wanted.run_id, os.environ, at_terminal=sys.stdin is not None and sys.stdin.isatty()),
        labels={labels.HOSTNAME: socket.gethostname(), **labels.parse(node.labels)},
        hosts=source_of(node.discover) if node.discover else None,
        secret=secret,
        secured=key is not None,
        ring=wanted.ring,
        module=bool(script.module),
    )


def key_for(settings: Settings, home: Home, at: PlaneAt, job: str) -> Key | None:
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
    check_encryptable(settings.node, transport=settings.job.transport)
    return key


def check_encryptable(node: NodeSettings, *, transport: str) -> None:
    """Refuse a secured run that would leave ports open, unless that is wanted."""
    if node.encrypt_links and transport != "tcp":
        raise UsageError(
            f"with --transport {transport} torch makes connections of its own, "
            "which ask for no key and are not encrypted",
            hint="where you trust the network and the machines' users, say so: --no-encrypt-links",
        )


def _secret(settings: Settings, folder: JobFolder, key: Key | None) -> str:
    if settings.control.secret_file:
        return read_secret(Path(settings.control.secret_file))
    if key is None or (folder.path / "secret").exists():  # a job from before `secure init` keeps its own
        return folder.secret()
    return key.for_job(key.secret, folder.name)


def _autoscale(text: str) -> str:
    """A deadline such as 6h counts from now."""
    goal = scaling_goal.parse(text)
    return scaling_goal.text_of(goal.by(time.time()) if goal else None)


def plane_of(settings: Settings, home: Home, folder: JobFolder, *, standalone: bool) -> PlaneAt:
    """Find where the job's control plane is: given, where the job's log lies already, `reknit up`, or its own."""
    if settings.control.nats:
        if standalone:
            raise UsageError("--standalone and --nats do not go together", hint="leave one of them out")
        given = find_or_start_broker.given(settings.control.nats, settings.control.nats_replicas)
        return PlaneAt(given, standby=settings.control.standby)
    own = PlaneAt(folder=folder, host=settings.node.host, port=settings.control.port, standby=settings.control.standby)
    if folder.controlled and not folder.holder().startswith(find_or_start_broker.READ):
        return own  # another node of this machine takes part already
    up = home.up.endpoint() if home.up.controlled else None
    if standalone or up is None or find_or_start_broker.folder_of(home, folder) == folder:
        _warn_of_loopback(settings)
        return own
    return PlaneAt(up, standby=settings.control.standby)


def _warn_of_loopback(settings: Settings) -> None:
    if settings.job.nnodes.most > 1 and is_loopback(settings.node.host or "127.0.0.1"):
        output.note("the broker listens on 127.0.0.1: nodes on other machines need --host with an address of this one")
