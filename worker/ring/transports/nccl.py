"""A process group that calls NCCL's C API, so that it can be aborted at any moment.

NCCL's guide to fault tolerance requires a nonblocking communicator, and that no thread is inside
NCCL during `ncclCommAbort`. torch's backend cannot meet both: while it waits for a nonblocking
communicator, for example during its creation, it holds a mutex that its `abort` needs.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time
from collections.abc import Callable
from ctypes import byref, c_char_p, c_int, c_size_t, c_uint, c_void_p

import torch
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]  # It is public, but not in `__all__`.

from reknit._compat.torch_internals import nccl_function
from reknit.worker.device.streams import current_stream

# Values of `ncclResult_t`.
_SUCCESS = 0
_INVALID_USAGE = 5
_IN_PROGRESS = 7
_UINT8 = 1  # A value of `ncclDataType_t`.
_MAX_POLL_INTERVAL = 0.002

# It is held for each call, and never while waiting for a peer. All groups share it, because the
# next ring creates its group while the previous one is being aborted.
_lock = threading.Lock()


class NcclError(RuntimeError):
    """Raised when NCCL reports an error, after which the group must be aborted."""


class NcclUsageError(NcclError):
    """Raised when NCCL rejects the configuration, for example two ranks on one GPU."""


class _UniqueId(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_ubyte * 128),)


class _Config(ctypes.Structure):
    """The `ncclConfig_t` of NCCL 2.14. Later versions give their further fields the defaults."""

    _fields_ = (("size", c_size_t), ("magic", c_uint), ("version", c_uint), ("blocking", c_int))


class NcclGroup:
    """A nonblocking communicator with one GPU for each worker.

    One thread at a time may use it, with its device as the current one. Any thread may `abort` it.
    """

    device_type = "cuda"

    def __init__(self, rank: int, size: int) -> None:
        self._rank = rank
        self._size = size
        self._communicator = c_void_p()
        self._is_aborted = False
        self._latest_transfer: torch.Event | None = None

    def connect(self, store: Store) -> None:
        """Create the communicator, and wait until all ranks have done so."""
        unique_id = _UniqueId()
        if self._rank == 0:
            with _lock:
                _call("ncclGetUniqueId", byref(unique_id))
            store.set("id", bytes(unique_id))  # type: ignore[arg-type]  # It also accepts bytes.
        else:
            unique_id = _UniqueId.from_buffer_copy(store.get("id"))
        config = _Config(size=ctypes.sizeof(_Config), magic=0xCAFEBEEF, version=21400, blocking=0)
        with _lock:
            self._raise_if_aborted()
            arguments = self._size, unique_id, self._rank, byref(config)
            _call("ncclCommInitRankConfig", byref(self._communicator), *arguments)
        self._wait_until(lambda: True)

    def exchange(self, out: list[Tensor], to: int, into: list[Tensor], source: int) -> None:
        """Start to send to one rank and to receive from another, on the current stream.

        This waits for the previous exchange. The host thus stays ahead of the device, but neither
        fills CUDA's launch queue nor mistakes its own progress for that of the transfers.
        """
        stream = current_stream(torch.device("cuda"))
        handle = c_void_p(stream.cuda_stream)
        with _lock:
            self._raise_if_aborted()
            _call("ncclGroupStart")
            try:
                for name, tensors, peer in (("ncclSend", out, to), ("ncclRecv", into, source)):
                    for tensor in tensors:
                        buffer = c_void_p(tensor.data_ptr()), c_size_t(tensor.nbytes), _UINT8
                        _call(name, *buffer, peer, self._communicator, handle)
            finally:
                _call("ncclGroupEnd")
        # NCCL launches its kernel from a thread of its own, so the stream lacks it until then.
        self.synchronize()
        self._latest_transfer = stream.record_event()

    def synchronize(self) -> None:
        """Wait for the latest exchange."""
        self._wait_until(lambda: self._latest_transfer is None or self._latest_transfer.query())

    def abort(self) -> None:
        """End all pending operations, and release the communicator. This can take a second."""
        with _lock:
            self._is_aborted = True
            if self._communicator.value is not None:
                _call("ncclCommAbort", self._communicator)

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        """Wait until NCCL has finished the latest call, and the condition holds."""
        started_at = time.monotonic()
        while not (self._is_ready() and is_done()):
            time.sleep(min((time.monotonic() - started_at) / 16, _MAX_POLL_INTERVAL))

    def _is_ready(self) -> bool:
        state = c_int()
        with _lock:
            self._raise_if_aborted()
            _call("ncclCommGetAsyncError", self._communicator, byref(state))
            _check(state.value)
        return state.value == _SUCCESS

    def _raise_if_aborted(self) -> None:
        if self._is_aborted:
            raise NcclError("the communicator was aborted")


def listen_only_on_loopback() -> None:
    """Keep other machines from reaching NCCL, which selects its interface once for each process."""
    os.environ["NCCL_SOCKET_IFNAME"] = "=lo"


def _call(name: str, *arguments: object) -> None:
    _check(nccl_function(name)(*arguments))


def _check(result: int) -> None:
    if result in (_SUCCESS, _IN_PROGRESS):
        return
    summary = nccl_function("ncclGetErrorString", c_char_p)(result)
    detail = nccl_function("ncclGetLastError", c_char_p)(None)
    message = b": ".join(filter(None, (b"NCCL error", summary, detail))).decode(errors="replace")
    raise (NcclUsageError if result == _INVALID_USAGE else NcclError)(message)
