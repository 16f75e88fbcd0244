"""Detects a failed collective of the script, which an accelerator does not report by itself."""

from __future__ import annotations

import os
from typing import Any

import torch
import torch.distributed as dist

from reknit._compat import torch_internals
from reknit._compat.torch_features import COLLECTIVE_ERRORS

from .script_misuse import warn_once


def check_process_groups(device: torch.device | None) -> None:
    """Raise ``DistBackendError`` if a collective has failed in any process group.

    A failed NCCL collective raises nothing, and blocks its stream until the communicator is
    aborted. The kernels behind it then run on incomplete data. torch records the failure before the
    abort, so values are valid if this check passes *after* they were read from the device.
    """
    try:
        for name, backend in torch_internals.accelerator_backends():
            _check_backend(backend, device, f"process group {name}")
    except (AttributeError, TypeError) as error:
        feature = COLLECTIVE_ERRORS
        warn_once(
            feature.name, f"warning: {feature.name} failed ({error!r}), so {feature.without_it}"
        )


def _check_backend(backend: Any, device: torch.device | None, name: str) -> None:
    """Raise ``DistBackendError`` if a collective of one backend has failed.

    This does not wait for the device.
    """
    is_nccl = dist.is_nccl_available() and isinstance(backend, dist.ProcessGroupNCCL)
    watchdog_only_logs = is_nccl and os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") == "0"
    error = torch_internals.backend_error(backend)
    if invalidates_results(error, watchdog_only_logs=watchdog_only_logs):
        cause = error
    elif is_nccl and torch_internals.is_nccl_aborted(backend, device):
        # A blocking wait aborts without the watchdog.
        cause = "its communicator was aborted"
    else:
        return
    raise dist.DistBackendError(
        f"a collective of {name} has failed ({cause}), so reknit discards the steps after it"
    )


def invalidates_results(error: str | None, *, watchdog_only_logs: bool) -> bool:
    """Return whether kernels may have run on incomplete data, given a backend's ``ErrorType``."""
    if watchdog_only_logs:
        # After a timeout, the collective still succeeds when the late rank arrives.
        return error == "COMM_ERROR"
    return error is not None
