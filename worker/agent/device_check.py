"""A passive check of the job's GPUs and the node's InfiniBand ports.

Only an explicit report of a fault fails it. The queries run in a subprocess, because a faulty
driver can block or crash its caller. That process runs this file, and does not import reknit.
"""

from __future__ import annotations

import ctypes
import os
import shlex
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

TIMEOUT = 30.0
FAULT_PREFIX = "reknit device fault: "  # The output may also have a warning or a traceback.
ANSWER_LINE = "reknit device check: a GPU has answered"
_PORT_RECOVERY_SECONDS = 15  # A link that flaps needs some seconds to return.
# NVML's GPU_RESET, NODE_REBOOT, BUS_RESET and SYSTEM_REBOOT, of which older bindings lack the last
# two. The actions that only drain a GPU leave it usable.
_FATAL_ACTIONS = (1, 2, 6, 7)


class Devices:
    """The devices that a node has when its agent starts."""

    def __init__(self, sysfs: Path = Path("/sys/class/infiniband")) -> None:
        self._ports = [str(port) for port in sysfs.glob("*/ports/*") if "ACTIVE" in _state(port)]
        self._gpus: list[str] = []
        with suppress(OSError):
            ctypes.CDLL("libnvidia-ml.so.1")  # Loading the library does not call the driver.
            all_indexes = ",".join(map(str, range(64)))
            self._gpus = (
                os.environ.get("CUDA_VISIBLE_DEVICES", all_indexes).replace(",", " ").split()
            )
        self.exist = bool(self._gpus or self._ports)
        self.has_answered = False  # Whether a GPU has answered NVML in an earlier check.

    def command(self, rank_count: int, *, ports: bool) -> str:
        """Return the shell command of a check. Further visible GPUs may belong to another job."""
        gpus = " ".join(self._gpus[:rank_count])
        arguments = [gpus, str(self.has_answered), *(self._ports if ports else ())]
        return shlex.join([sys.executable, "-P", __file__, *arguments])


def _state(port: Path) -> str:
    try:
        return (port / "state").read_text()
    except OSError:
        return ""


def _identifiable(gpus: Sequence[str]) -> Sequence[str]:
    """Omit the indexes if NVML could resolve them to the GPUs of another job.

    NVML orders the GPUs by their PCI bus. CUDA does so too, but puts faster models first. Only CUDA
    knows that order, and it cannot be initialized next to a lost GPU.
    """
    import pynvml  # noqa: PLC0415

    if os.environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID":
        return gpus
    count, models = 0, set()
    with suppress(pynvml.NVMLError):
        pynvml.nvmlInit()
        count = pynvml.nvmlDeviceGetCount()
    for index in range(count):
        with suppress(pynvml.NVMLError):
            models.add(pynvml.nvmlDeviceGetName(pynvml.nvmlDeviceGetHandleByIndex(index)))
    if len(models) > 1 and len(gpus) < count:
        return [gpu for gpu in gpus if not gpu.isdigit()]
    return gpus


def _gpu_fault(gpus: Sequence[str], *, has_answered: bool = False) -> str | None:
    import pynvml  # noqa: PLC0415 - It would delay the start of each agent.

    answered, unknown = [], None
    for gpu in _identifiable(gpus):
        name = f"GPU {gpu}"
        try:
            pynvml.nvmlInit()
            if gpu.isdigit():
                handle = pynvml.nvmlDeviceGetHandleByIndex(int(gpu))
                # A container or a cgroup changes the index, so an administrator needs the UUID.
                name += f" ({pynvml.nvmlDeviceGetUUID(handle)})"
            else:
                handle = pynvml.nvmlDeviceGetHandleByUUID(gpu)
            pynvml.nvmlDeviceGetMemoryInfo(handle)  # NVML may have cached the previous answers.
            answered.append(gpu)
            print(ANSWER_LINE, flush=True)  # noqa: T201
            if fault := _reported_fault(handle):
                return f"{name}: {fault}"
        except pynvml.NVMLError as error:
            if error.value in (pynvml.NVML_ERROR_GPU_IS_LOST, pynvml.NVML_ERROR_RESET_REQUIRED):
                return f"{name}: {error}"
            if error.value == pynvml.NVML_ERROR_UNKNOWN and gpu not in answered:
                unknown = f"{name}: {error}"
    # A GPU that has fallen off the bus gives this error, but so does NVML in some containers.
    return unknown if answered or has_answered else None


def _reported_fault(handle: object) -> str | None:
    import pynvml  # noqa: PLC0415

    # Drivers before 565 have no recovery action.
    with suppress(pynvml.NVMLError_NotSupported, pynvml.NVMLError_InvalidArgument):
        query = [pynvml.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION]
        (action,) = pynvml.nvmlDeviceGetFieldValues(handle, query)
        if action.nvmlReturn == pynvml.NVML_SUCCESS and action.value.uiVal in _FATAL_ACTIONS:
            return "the driver requests a reset or a reboot"
    # A remapping that is only pending leaves the GPU usable, because its page is no longer used.
    _correctable, _uncorrectable, _is_pending, has_failed = pynvml.nvmlDeviceGetRemappedRows(handle)
    return "the driver has failed to remap a faulty row of memory" if has_failed else None


def _port_fault(ports: Iterable[str]) -> str | None:
    for _ in range(_PORT_RECOVERY_SECONDS):
        ports = [port for port in ports if "DOWN" in _state(Path(port))]
        if not ports:
            return None
        time.sleep(1)
    return f"an InfiniBand port is down: {', '.join(ports)}"


if __name__ == "__main__":
    _, gpus, has_answered, *ports = sys.argv
    if fault := _gpu_fault(gpus.split(), has_answered=has_answered == "True") or _port_fault(ports):
        sys.exit(FAULT_PREFIX + fault)
