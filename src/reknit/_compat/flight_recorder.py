"""Reads torch's flight recorder, which keeps the latest collectives of a process.

The functions that read it raise an exception if its private format has changed.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

_DUMP_FUNCTION = "_dump_fr_trace_json"
_NCCL_DUMP_FUNCTION = "_dump_nccl_trace_json"
_DEFAULT_BUFFER_SIZE = "2000"
# The first takes precedence.
_BUFFER_SIZE_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")


class Counters(NamedTuple):
    """The sequence numbers of a process group's latest collectives, or -1 if none is recorded."""

    enqueued: int
    started: int  # Only NCCL records this, and only with TORCH_NCCL_ENABLE_TIMING=1.
    completed: int
    is_nccl: bool

    @property
    def is_frozen(self) -> bool:
        """Whether the group lacks NCCL's watchdog, as with ``TORCH_NCCL_BLOCKING_WAIT``.

        torch then updates no counter, and retires no entry.
        """
        return self.is_nccl and self.enqueued < 0

    @property
    def is_busy(self) -> bool:
        """Whether the latest collective has not completed."""
        return self.enqueued != self.completed

    @property
    def progress(self) -> tuple[int, int]:
        """A value that changes whenever the collectives make progress.

        NCCL is asynchronous, so a script can keep enqueuing collectives behind one that hangs. If 4
        has completed and 5 hangs, enqueuing 6 and 7 is not progress, and the value remains (5, 4).
        """
        if self.is_nccl and self.completed >= 0:
            return min(self.enqueued, self.completed + 1), self.completed
        return self.enqueued, self.completed


class PendingCollective(NamedTuple):
    """An incomplete operation in the flight recorder."""

    description: str
    shapes: str
    group: str
    sequence: int
    is_p2p: bool
    created_at: float  # As in `time.time()`.
    timeout: float


def enable_flight_recorder() -> None:
    """Switch the recorder on before the first process group, unless the user has configured it.

    torch 2.9 records nothing by default. Only native code sees the variable, so ``os.environ``
    remains the same as with torchrun.
    """
    if _buffer_size_variable() is None:
        os.putenv(_BUFFER_SIZE_VARIABLES[0], _DEFAULT_BUFFER_SIZE)


def _buffer_size_variable() -> str | None:
    return next((name for name in _BUFFER_SIZE_VARIABLES if name in os.environ), None)


def check_flight_recorder(backends: str) -> None:
    """Raise ``RuntimeError`` unless an existing group with this backend config is recorded."""
    variable = _buffer_size_variable()
    if variable and int(os.environ[variable]) <= 0:
        raise RuntimeError(
            f"{variable}={os.environ[variable]} switches off torch's flight recorder"
        )
    # NCCL registers a group only when it creates a communicator, which may be much later.
    is_nccl = "nccl" in backends and sys.modules["torch.distributed"].is_nccl_available()
    function = _NCCL_DUMP_FUNCTION if is_nccl else _DUMP_FUNCTION
    if not hasattr(sys.modules["torch"]._C._distributed_c10d, function):
        raise RuntimeError(f"torch has no function {function} to read its flight recorder")
    if not is_nccl and not any(dump["pg_config"] for dump, _ in _dumps(entries=False)):
        raise RuntimeError(
            f"torch's flight recorder does not record this process group ({backends})"
        )


def records_nccl2() -> bool:
    """Return whether torch records a group of nccl2, its default NCCL backend since 2.15."""
    read = _recorders().get("nccl2")
    return read is not None and bool(json.loads(read(False, False))["pg_config"])


def collective_counters() -> list[Counters]:
    """Return the counters of each process group. This takes only microseconds."""
    return [group for _, groups in _dumps(entries=False) for group in groups.values()]


def running_collectives(counters: Sequence[Counters]) -> list[tuple[int, int, int]]:
    """Return the index, latest collective and latest completed one of each busy process group.

    If starts are recorded, a collective that is still queued behind other kernels does not count.
    """
    running = []
    for index, (enqueued, started, completed, _) in enumerate(counters):
        latest = started if started >= 0 else enqueued
        if latest != completed:
            running.append((index, latest, completed))
    return running


def pending_collectives() -> list[PendingCollective]:
    """Return the incomplete collectives, oldest first, and then NCCL's pending sends and recvs.

    This reads all entries, which is too slow to do in every step.
    """
    pending = []
    for dump, groups in _dumps(entries=True):
        # Since 2.15, torch does not distinguish a failed call from a hanging one, so only the calls
        # after a group's latest completed collective count. In older releases, gloo never marks an
        # entry as completed. Unlike its ID, a group's name is the same after a new initialization.
        entries = dump.get("entries", ())
        latest_completed = {
            entry["process_group"][0]: entry["record_id"]
            for entry in entries
            if entry["state"] == "completed" and not entry["is_p2p"]
        }
        latest = {entry["pg_id"]: entry for entry in entries}
        for entry in entries:
            # All entries are parsed, so that a changed format is noticed before there is a hang.
            collective = _parse_entry(entry)
            group = groups.get(str(entry["pg_id"]))
            if entry["retired"] or entry["state"] == "completed":
                continue
            if group and group.is_frozen and entry is not latest[entry["pg_id"]]:
                continue  # Its state comes from a CUDA event that a later collective has reused.
            if collective.is_p2p:
                # torch never retires the sends and recvs of a batch, so they count only if NCCL's
                # counters confirm that their group is still busy.
                if group and group.is_nccl and group.is_busy:
                    pending.append(collective)
            elif entry["record_id"] > latest_completed.get(collective.group, -1):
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


def _dumps(*, entries: bool) -> Iterator[tuple[dict[str, Any], dict[str, Counters]]]:
    """Yield the dump of each recorder, and its counters by group ID."""
    only_active = False
    for backend, read in _recorders().items():
        dump = json.loads(read(entries, only_active))
        counters = {
            group: Counters(
                int(status["last_enqueued_collective"]),
                int(status["last_started_collective"]),
                int(status["last_completed_collective"]),
                is_nccl=backend != "gloo",
            )
            for group, status in dump["pg_status"].items()
        }
        yield dump, counters


def _recorders() -> dict[str, Callable[[bool, bool], bytes]]:
    """Return the dump function of each backend whose recorder this build of torch can read."""
    c10d = sys.modules["torch"]._C._distributed_c10d
    names = {"gloo": _DUMP_FUNCTION, "nccl": _NCCL_DUMP_FUNCTION}
    recorders = {key: getattr(c10d, name) for key, name in names.items() if hasattr(c10d, name)}
    # Only the docstring has the signature of a native function.
    if "gloo" in recorders and "backend:" in str(recorders["gloo"].__doc__):
        recorders["nccl2"] = functools.partial(recorders["gloo"], backend="nccl2")
    return recorders
