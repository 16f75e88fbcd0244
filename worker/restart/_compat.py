"""Access to torch's flight recorder and to a group's timeout, which have no public Python API.

The recorder keeps the latest collectives of a process. With an untested version of torch the functions return nothing,
and hangs are only detected by torch's own timeout.
"""

from __future__ import annotations

import datetime
import json
import sys
from typing import Any

TESTED_VERSIONS = ((2, 13),)
_DUMP_FUNCTIONS = ("_dump_fr_trace_json", "_dump_nccl_trace_json")  # For gloo and for NCCL.


def collective_counters() -> list[dict[str, Any]]:
    """Return counters that change whenever a collective starts or completes. Takes microseconds."""
    return [counters for dump in _dumps(entries=False) for counters in dump.get("pg_status", {}).values()]


def oldest_pending_collective() -> tuple[str, str] | None:
    """Return the description and input shapes of the oldest incomplete collective. Takes about 0.1 s."""
    entries = [entry for dump in _dumps(entries=True) for entry in dump.get("entries", ())]
    pending = [entry for entry in entries if not entry["retired"] and not entry["is_p2p"]]
    if not pending:
        return None
    entry = min(pending, key=lambda entry: entry["time_created_ns"])
    operation = entry["profiling_name"].partition(":")[2]
    description = f"{operation} #{entry['collective_seq_id']} in process group {entry['process_group'][0]}"
    return description, f"with shapes {entry['input_sizes']}" if entry["input_sizes"] else ""


def default_group_timeout() -> datetime.timedelta | None:
    """Return the timeout that the script passed to ``init_process_group``."""
    if not _is_tested():
        return None
    world = sys.modules["torch.distributed"].group.WORLD
    backends = [world._get_backend(device) for device in world._device_types]  # noqa: SLF001
    timeouts = [getattr(getattr(backend, "options", None), "_timeout", None) for backend in backends]
    return max(filter(None, timeouts), default=None)


def _is_tested() -> bool:
    return tuple(int(part) for part in sys.modules["torch"].__version__.split(".")[:2]) in TESTED_VERSIONS


def _dumps(*, entries: bool) -> list[dict[str, Any]]:
    if not _is_tested():
        return []
    c10d = sys.modules["torch"]._C._distributed_c10d  # noqa: SLF001
    return [json.loads(getattr(c10d, name)(entries, False)) for name in _DUMP_FUNCTIONS if hasattr(c10d, name)]
