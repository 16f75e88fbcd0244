"""Reads torch's flight recorder, which keeps the latest collectives of a process.

The API is private, and these functions raise if its format has changed. ``torch_features.py``
probes it. Importing this module does not import torch.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import dataclasses
import json
import os
import sys
from collections.abc import Sequence
from typing import Any

_DUMP_FUNCTION = "_dump_fr_trace_json"
_NCCL_DUMP_FUNCTION = "_dump_nccl_trace_json"
_DEFAULT_BUFFER_SIZE = 2000
# The first takes precedence.
_BUFFER_SIZE_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")


def enable_flight_recorder() -> None:
    """Switch the flight recorder on, unless the user has configured it.

    Call this before creating a process group.

    Recent versions of torch enable it by default, but torch 2.9 records nothing. Only native
    code sees the variable, so ``os.environ`` remains the same as with torchrun.
    """
    if not any(name in os.environ for name in _BUFFER_SIZE_VARIABLES):
        os.putenv(_BUFFER_SIZE_VARIABLES[0], str(_DEFAULT_BUFFER_SIZE))


def check_flight_recorder(backends: str) -> None:
    """Check that the flight recorder records the collectives of an existing process group.

    Args:
        backends: The backends of the group, as ``torch.distributed.get_backend_config`` returns
            them.

    Raises:
        RuntimeError: If the flight recorder is missing or switched off, or does not know the group.
    """
    variable = next((name for name in _BUFFER_SIZE_VARIABLES if name in os.environ), None)
    if variable is not None and int(os.environ[variable]) <= 0:
        raise RuntimeError(
            f"{variable}={os.environ[variable]} switches off torch's flight recorder"
        )
    # NCCL registers a group only when it creates a communicator, which may be much later.
    is_nccl = "nccl" in backends and sys.modules["torch.distributed"].is_nccl_available()
    function = _NCCL_DUMP_FUNCTION if is_nccl else _DUMP_FUNCTION
    if not hasattr(sys.modules["torch"]._C._distributed_c10d, function):
        raise RuntimeError(f"torch has no function {function} to read its flight recorder")
    if not is_nccl and not any(dump["pg_config"] for dump in _dumps(entries=False)):
        raise RuntimeError(
            f"torch's flight recorder does not record this process group ({backends})"
        )


def collective_counters() -> list[dict[str, Any]]:
    """Return the flight recorder's counters, which change when a collective starts or completes.

    This call takes only microseconds. Each process group has the sequence numbers of its last
    enqueued, started and completed collective. A counter that torch has not recorded is -1.
    """
    dumps = _dumps(entries=False)
    return [
        counters | {"is_nccl": dump["is_nccl"]}
        for dump in dumps
        for counters in dump["pg_status"].values()
    ]


def collective_progress(counters: Sequence[dict[str, Any]]) -> list[tuple[int, int]]:
    """Return a value that changes whenever a rank's collectives make progress.

    NCCL is asynchronous, so a script can keep enqueuing collectives behind one that hangs. If 4 has
    completed and 5 hangs, enqueuing 6 and 7 is not progress, and the result remains (5, 4).
    """
    progress = []
    for group in counters:
        enqueued = int(group["last_enqueued_collective"])
        completed = int(group["last_completed_collective"])
        # With TORCH_NCCL_BLOCKING_WAIT, there is no watchdog that counts the completed collectives.
        if group["is_nccl"] and completed >= 0:
            enqueued = min(enqueued, completed + 1)
        progress.append((enqueued, completed))
    return progress


def count_collectives(counters: Sequence[dict[str, Any]]) -> int:
    """Return the number of collectives that have been started in all process groups."""
    return sum(max(0, int(group["last_enqueued_collective"])) for group in counters)


def may_have_pending_collective(counters: Sequence[dict[str, Any]]) -> bool:
    """Return whether the latest collective of some process group has not completed."""
    return any(
        group["last_enqueued_collective"] != group["last_completed_collective"]
        for group in counters
    )


def running_collectives(counters: Sequence[dict[str, Any]]) -> list[tuple[int, int, int]]:
    """Return the index, latest collective and latest completed one of each busy process group.

    With ``TORCH_NCCL_ENABLE_TIMING=1``, NCCL also records which collective the GPU has started. A
    collective that is still queued behind other kernels then does not count. Otherwise, that
    counter remains -1.
    """
    running = []
    for index, group in enumerate(counters):
        started = int(group["last_started_collective"])
        completed = int(group["last_completed_collective"])
        latest = started if started >= 0 else int(group["last_enqueued_collective"])
        if latest != completed:
            running.append((index, latest, completed))
    return running


@dataclasses.dataclass(frozen=True, slots=True)
class PendingCollective:
    """An incomplete operation in the flight recorder."""

    description: str
    shapes: str
    group: str
    sequence: int
    is_p2p: bool
    created_at: float  # As in `time.time()`.
    timeout: float


def pending_collectives() -> list[PendingCollective]:
    """Return the incomplete collectives, oldest first, and then NCCL's pending sends and recvs.

    This call reads all entries of PyTorch's flight recorder, which is too slow to do in every step.
    """
    pending = []
    for dump in _dumps(entries=True):
        busy_groups = {
            name
            for name, group in dump["pg_status"].items()
            if may_have_pending_collective([group])
        }
        for entry in dump.get("entries", ()):
            # All entries are parsed, so that a change of their format is noticed before there is a
            # hang.
            collective = _parse_entry(entry)
            is_finished = entry["retired"] or entry["state"] == "completed"
            # torch never marks the sends and recvs of a batch as finished ("retired"). Such an
            # entry therefore counts only if NCCL's counters confirm that its group is still busy.
            is_busy_nccl_group = dump["is_nccl"] and str(entry["pg_id"]) in busy_groups
            is_reliable = not collective.is_p2p or is_busy_nccl_group
            if is_reliable and not is_finished:
                pending.append(collective)
    return sorted(pending, key=lambda collective: (collective.is_p2p, collective.created_at))


def _parse_entry(entry: dict[str, Any]) -> PendingCollective:
    group = entry["process_group"][0]
    sequence = entry["collective_seq_id"]
    if entry["is_p2p"]:
        operation = "send or recv"
    else:
        _backend, _, name = entry["profiling_name"].partition(":")
        operation = f"{name} #{sequence}"
    shapes = f"with shapes {entry['input_sizes']}" if entry["input_sizes"] else ""
    return PendingCollective(
        description=f"{operation} in process group {group}",
        shapes=shapes,
        group=group,
        sequence=sequence,
        is_p2p=entry["is_p2p"],
        created_at=entry["time_created_ns"] / 1e9,
        timeout=entry["timeout_ms"] / 1e3,
    )


def _dumps(*, entries: bool) -> list[dict[str, Any]]:
    """Return torch's JSON dump of each recorder (generic and NCCL), with `is_nccl` added.

    `pg_config` describes the process groups, and `pg_status` holds their counters by group ID. The
    individual operations are listed under `entries` only if that argument is true.
    """
    c10d = sys.modules["torch"]._C._distributed_c10d
    only_active = False
    dumps = []
    for name in (_DUMP_FUNCTION, _NCCL_DUMP_FUNCTION):
        if hasattr(c10d, name):
            dump = json.loads(getattr(c10d, name)(entries, only_active))
            dump["is_nccl"] = name == _NCCL_DUMP_FUNCTION
            dumps.append(dump)
    return dumps
