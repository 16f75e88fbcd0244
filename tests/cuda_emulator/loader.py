"""Loads the emulator when torch is imported, and gives tests access to its counters and faults.

`install.py` installs this file as the package `cuda_emulator`, which every process of the
environment imports.
"""

import ctypes
import os
import sys
from pathlib import Path

_COUNTERS = ("launches", "syncs", "to_host", "to_device", "pinned")
_ECC_ERROR = 214


def counters() -> dict[str, int]:
    """Return this process's launches, host synchronizations, copied bytes and pinned bytes."""
    values = (ctypes.c_long * len(_COUNTERS)).in_dll(_load("libcuda.so.1"), "emu_counters")
    return dict(zip(_COUNTERS, values, strict=True))


def fail(error: int = _ECC_ERROR) -> None:
    """Make all later CUDA calls of this process fail, by default with an uncorrectable ECC
    error.
    """
    _load("libcuda.so.1").emu_fail(error)


def disconnect() -> None:
    """Make this process's NCCL operations hang, as if its link had failed.

    Other connections keep working.
    """
    _load("libcuda.so.1").emu_disconnect()


def hold_downloads(holds: bool) -> int:
    """Pause or continue the downloads of at least 128 KiB, and return how many were unfinished."""
    return _load("libcuda.so.1").emu_hold_downloads(holds)


def busy(seconds: float) -> None:
    """Launch a kernel that occupies the current stream."""
    _load("kernels.so", os.RTLD_LOCAL).emu_busy(ctypes.c_long(int(seconds * 1e6)))


def _load(name: str, mode: int = os.RTLD_GLOBAL) -> ctypes.CDLL:
    return ctypes.CDLL(str(Path(__file__).with_name(name)), mode)


class _ImportWatcher:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        # Symbols that are loaded first take precedence over those of NVIDIA's libraries.
        if name == "torch":
            _load("libcuda.so.1")
            _load("libnvidia-ml.so.1")
        elif name == "torch.nn":  # torch has loaded its native code by now.
            _load("kernels.so", os.RTLD_LOCAL).emu_replace_kernels()


if os.environ.get("CUDA_EMULATOR") != "0":
    # torch would replace some kernels with those of Triton.
    os.environ["TORCH_DISABLE_NATIVE_JIT"] = "1"
    sys.meta_path.insert(0, _ImportWatcher)
