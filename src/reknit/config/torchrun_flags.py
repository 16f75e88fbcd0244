"""Interprets torchrun's flags with torchrun's precedence. All functions are pure.

The first rule that applies determines torchrun's address:

1. `--standalone` uses no address.
2. `--rdzv-endpoint` is used if it is given. For a dynamic backend, it defaults to localhost.
3. The static backend uses `--master-addr` and `--master-port`, if the command has one of them or
   `--node-rank`, or if it requires several nodes and has no `--job`.

A job that allows several nodes starts its broker at that address, unless `--nats` names a broker or
the port is 0. A static job with one node has no rendezvous, and uses an explicit port for rank 0's
store instead.

See docs/reference/torchrun-flags.md.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
import re
import signal
from typing import Any, NamedTuple

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import RankOptions
from reknit.config.hosts import MAX_PORT, join
from reknit.config.settings import SETTINGS, Settings, TorchrunSettings, flag_of
from reknit.config.value_types import (
    InvalidValueError,
    convert,
    split_list,
)
from reknit.events.job import JOIN_TIMEOUT
from reknit.events.options import PositiveFloat
from reknit.events.subjects import MAX_NAME

_DEFAULT_PORT = 29400
_DEFAULT_RDZV_ID = "none"  # As in torchrun.
_NO_NODE_RANK = -1
_ALL_RANKS = -1
# An IPv6 address needs brackets unless a port follows it.
_ENDPOINT = re.compile(r"(?P<host>\[[\w.:]+\]|[\w.-]+|[\w.:-]+(?=:))(?::(?P<port>\d{1,5}))?")
_NO_EFFECT = {
    "monitor_interval": "reknit is notified as soon as a rank exits",
    "start_method": "reknit starts every rank as its own program",
    "event_log_handler": "use `reknit events` to read the job's events",
    "logs_specs": "reknit always uses torchrun's default log layout",
}
_CONF_TYPES: dict[str, Any] = {
    "join_timeout": float,
    "timeout": PositiveFloat,
    "last_call_timeout": float,
    "is_host": bool,
}
_SHORT_BOOLEANS = {"t": "true", "y": "true", "f": "false", "n": "false"}
_TORCHRUN_FLAGS = (
    *(name.replace("_", "-") for name in TorchrunSettings.__struct_fields__),
    "nnodes",
    "nproc-per-node",
    "max-restarts",
    "local-addr",
    "shutdown-timeout",
)


@dataclasses.dataclass(frozen=True)
class Rendezvous:
    """The address and options with which the nodes of a job find each other."""

    host: str
    port: int
    # Whether this node starts the broker. With None, the address decides.
    is_host: bool | None = None
    # Seconds to wait for the broker; may be infinite.
    timeout: float = JOIN_TIMEOUT

    def __str__(self) -> str:
        return join(self.host, self.port)


class TorchrunConfig(NamedTuple):
    """The job name, rendezvous and rank options that result from the torchrun flags."""

    # The job name from --job or --rdzv-id; empty if neither applies.
    job: str
    module: bool
    # None if the job has one node, or finds its broker through reknit's own flags.
    rendezvous: Rendezvous | None
    ranks: RankOptions
    last_call: float
    # 0 means no limit.
    join_timeout: float
    # One line for each flag that was given and has no effect.
    notes: tuple[str, ...]


def full_name(typed: str) -> str:
    """Expand an abbreviated flag such as ``nnode`` to its full name.

    Like torchrun, also accept underscores.
    """
    name = typed.replace("_", "-")
    matches = [flag for flag in _TORCHRUN_FLAGS if flag.startswith(name)]
    is_short_flag = len(name) == 1  # For example, -m.
    is_full_name = name.replace("-", "_") in SETTINGS
    if is_short_flag or is_full_name or len(matches) != 1:
        return name
    return matches[0]


def name_from(text: str, suffix: str = "") -> str:
    """Convert arbitrary text to a valid job name.

    If the text must be altered, a hash is appended to keep it unique.

    If `suffix` is given, it is always appended, in place of the hash.
    """
    name = re.sub(r"[^A-Za-z0-9_-]", "-", text).lstrip("-_")
    if not suffix:
        if name == text and 0 < len(name) <= MAX_NAME:
            return name
        suffix = hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()[:6]

    max_stem = MAX_NAME - len(suffix) - 1
    stem = name.rstrip("-_")[:max_stem] or "job"
    return f"{stem}-{suffix}"


def interpret(settings: Settings, *, unique_id: str) -> TorchrunConfig:
    """Derive the job name, rendezvous and rank options from the torchrun flags in `settings`.

    ``unique_id`` is used as ``TORCHELASTIC_RUN_ID`` in the cases where torchrun would generate a
    random ID.
    """
    flags = settings.torchrun
    no_python = flags.no_python and not flags.run_path
    module = flags.module and not flags.run_path
    if no_python and module:
        raise UsageError(
            "--no-python cannot be combined with --module", hint="remove one of the two flags"
        )

    conf, unknown_keys = _parse_conf(flags.rdzv_conf)
    join_timeout = conf.get("join_timeout", conf.get("timeout", JOIN_TIMEOUT))
    last_call = settings.options.last_call
    if not settings.given("last_call"):
        last_call = conf.get("last_call_timeout", last_call)

    is_static = flags.rdzv_backend == "static" and not flags.standalone
    node_rank = flags.node_rank if is_static else _NO_NODE_RANK
    host, port = _address(settings)
    rendezvous = None
    master_port = 0
    generates_id = flags.standalone
    # Under Slurm, a job that trains on one node can have spares.
    if settings.job.nnodes.maximum > 1 or (settings.job.slurm and not is_static):
        if port and not settings.control.nats:
            # Only an explicit rank selects the host. The default would make every node the host.
            is_host = conf.get("is_host") if node_rank == _NO_NODE_RANK else node_rank == 0
            rendezvous = Rendezvous(host, port, is_host, join_timeout or math.inf)
            if is_static:
                node_rank = max(node_rank, 0)  # torchrun's default rank is 0.
    elif is_static:
        if flags.rdzv_endpoint or settings.given("master_port"):
            master_port = port
        else:
            generates_id = True

    job = settings.job.job
    run_id = unique_id if generates_id else _DEFAULT_RDZV_ID
    if flags.rdzv_id and not flags.standalone:
        run_id = flags.rdzv_id
        job = job or name_from(run_id)

    ranks = RankOptions(
        run_id=run_id,
        role=flags.role,
        node_rank=node_rank,
        master_port=master_port,
        no_python=no_python,
        virtual_local_rank=flags.virtual_local_rank,
        numa_binding=flags.numa_binding,
        log_dir=flags.log_dir,
        redirects=_parse_streams(flags.redirects),
        tee=_parse_streams(flags.tee),
        local_ranks_filter=tuple(map(int, split_list(flags.local_ranks_filter))),
        duplicate_stdout_filters=_parse_filters(flags.duplicate_stdout_filters),
        duplicate_stderr_filters=_parse_filters(flags.duplicate_stderr_filters),
        stop_signals=_parse_signals(flags.signals_to_handle),
        tf_config=settings.job.tf_config,
    )
    notes = _notes(settings, unknown_keys)
    return TorchrunConfig(job, module, rendezvous, ranks, last_call, join_timeout, notes)


def _address(settings: Settings) -> tuple[str, int]:
    """Return torchrun's rendezvous address, whose port is 0 if the command does not use one."""
    flags = settings.torchrun
    if flags.standalone:
        return "", 0
    if flags.rdzv_endpoint or flags.rdzv_backend != "static":
        return parse_endpoint(flags.rdzv_endpoint or "localhost")
    # Node 0 of a static rendezvous needs no flag except --nnodes. With --job, its nodes meet
    # through the job's name.
    needs_address = settings.job.nnodes.minimum > 1 and not settings.job.job
    static_flags = ("node_rank", "master_addr", "master_port")
    if needs_address or any(settings.given(name) for name in static_flags):
        return flags.master_addr.strip("[]"), flags.master_port
    return "", 0


def parse_endpoint(endpoint: str) -> tuple[str, int]:
    """Parse ``HOST``, ``HOST:PORT`` or ``[IPV6]:PORT`` into a host and a port."""
    if match := _ENDPOINT.fullmatch(endpoint.strip()):
        port = int(match["port"] or _DEFAULT_PORT)
        if port <= MAX_PORT:
            return match["host"].strip("[]"), port
    raise UsageError(
        f"invalid --rdzv-endpoint {endpoint.rpartition('@')[2]!r}: expected HOST or HOST:PORT",
        hint="to use a NATS broker that is already running, pass its address to --nats",
    )


def _parse_conf(text: str) -> tuple[dict[str, Any], list[str]]:
    """Parse ``--rdzv-conf`` into the supported options and the unsupported keys."""
    options = {}
    unknown = []
    for item in split_list(text):
        key, value = (part.strip() for part in item.split("=", 1))
        if key not in _CONF_TYPES:
            unknown.append(key)
            continue
        try:
            options[key] = convert(_SHORT_BOOLEANS.get(value.lower(), value), _CONF_TYPES[key])
        except InvalidValueError as error:
            raise UsageError(f"invalid --rdzv-conf: {key} {error}, not {value!r}") from None
    return options, unknown


def _parse_streams(text: str) -> dict[int, int]:
    """Parse ``--redirects`` or ``--tee``, such as ``3`` or ``0:1,1:3``, into masks by rank.

    The mask is 1 for stdout, 2 for stderr, and 3 for both.
    """
    masks = {}
    for item in text.split(","):
        prefix, _, mask = item.rpartition(":")
        if mask not in ("", "0"):
            local_rank = int(prefix) if prefix else _ALL_RANKS
            masks[local_rank] = int(mask)
    return masks


def _parse_filters(text: str) -> tuple[str, ...]:
    """Split a comma-separated list of log filters. A double comma stands for a literal comma."""
    if not text:
        return ()
    items = text.replace(",,", "\0").split(",")
    return tuple(item.replace("\0", ",") for item in items)


def _parse_signals(text: str) -> tuple[int, ...]:
    """Return the signals of ``--signals-to-handle``. SIGTERM and SIGINT are always included."""
    names = [*split_list(text), "SIGTERM", "SIGINT"]
    numbers = [int(signal.Signals[name]) for name in names]
    return tuple(dict.fromkeys(numbers))


def _notes(settings: Settings, unknown_conf_keys: list[str]) -> tuple[str, ...]:
    """Return a message for each flag that was given and has no effect.

    The branches must follow the precedence of `_address` and `interpret`.
    """
    flags = settings.torchrun
    reasons = dict(_NO_EFFECT)
    master = ("master_addr", "master_port")
    if flags.standalone:
        overridden = ("rdzv_backend", "rdzv_endpoint", "rdzv_id", "node_rank", *master)
        reasons |= dict.fromkeys(overridden, "--standalone overrides it")
    elif flags.rdzv_backend != "static":
        reasons |= dict.fromkeys(("node_rank", *master), "it applies only to --rdzv-backend static")
        if flags.rdzv_backend != "c10d":
            reasons["rdzv_backend"] = (
                "reknit starts its own broker at --rdzv-endpoint, so that port must be free"
            )
    elif flags.rdzv_endpoint:
        reasons |= dict.fromkeys(master, "--rdzv-endpoint overrides it")
    if settings.control.nats and settings.job.nnodes.maximum > 1:
        reasons |= dict.fromkeys(
            ("rdzv_endpoint", *master), "the nodes meet at the broker of --nats"
        )

    notes = [
        f"{flag_of(name)} has no effect: {reason}"
        for name, reason in reasons.items()
        if settings.given(name)
    ]
    if unknown_conf_keys:
        notes.append(
            f"--rdzv-conf {', '.join(unknown_conf_keys)} has no effect: reknit reads "
            f"{', '.join(_CONF_TYPES)}"
        )
    return tuple(notes)
