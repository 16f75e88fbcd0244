"""Decides which device index a new worker process leases.

The agent does not know how many devices the node has, because it never imports torch. The worker
maps its index to a device (see `worker/process/device_lease.py`).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable

from .worker_record import WorkerRecord


def lease_device(records: Iterable[WorkerRecord], worker: str) -> int:
    """Return the lowest device index that no live process holds, for a new process of `worker`.

    A successor shares the index of the running worker that it replaces. With one worker per device,
    a free index would put the successor on another worker's device for the rest of the run, and
    leave the predecessor's device idle.
    """
    living = [record for record in records if record.has_process]
    for record in living:
        if record.successor == worker:
            return record.device
    held = {record.device for record in living}
    return next(index for index in itertools.count() if index not in held)
