"""Registers a worker with the job, and reports the run configuration that must match on all workers.

The configuration includes the *numeric contract*: all known settings that affect floating-point
results, such as library versions and thread counts. Workers with the same settings and
deterministic kernels are expected to compute bitwise identical gradients, which is verified by
redundant computation and by comparing weight digests.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
import platform
from collections.abc import Iterable
from pathlib import Path

import torch

from reknit.bus.bus_thread import BusThread
from reknit.events import Content, Terms, WorkerRegistered
from reknit.worker.process import script_snapshot
from reknit.worker.process.preloading import recorder
from reknit.worker.ring.data import dataset_fingerprint
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.module_buffers import preserve_buffers_and_rng
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.driver import RingDriver


class Registration:
    """Publishes ``worker.registered`` before the first step, and again whenever this worker was evicted."""

    def __init__(
        self,
        driver: RingDriver,
        tracked: Tracked,
        batches: Batches,
        bus: BusThread | None,
        accumulate: dict[int, int],
    ) -> None:
        context = driver.context
        self._accumulate = accumulate
        self._driver = driver
        self._tracked = tracked
        self._batches = batches
        self._bus = bus
        self._code = script_snapshot.save_loaded(Path(context.sources)) if context.sources else {}
        recorder.finish()
        self._content = Content()
        if bus is not None and context.verify_weights:
            with preserve_buffers_and_rng(tracked):
                self._content = batches.content(
                    dataset_fingerprint.AGAIN if context.attempt else dataset_fingerprint.SECONDS
                )

    def send(self, last_step: int, address: str) -> None:
        """Register this worker with the job, and report its last completed step and the address for its peers."""
        context = self._driver.context
        schedule = self._batches.schedule
        parameters = [parameter for _, parameter in self._tracked.parameters()]
        terms = self._driver.terms = Terms(
            **dataclasses.asdict(schedule),
            drawn=self._batches.first_order,
            accumulate=self._accumulate,
            block_size=self._driver.state.config.block_size,
            gradient_dtype=context.gradient_dtype,
            parameters=self._tracked.signature(),
            numerics=numeric_contract(parameters),
            deterministic_kernels=has_deterministic_kernels(parameters),
            verify=context.verify_weights,
            transport=context.transport,
            content=self._content,
            code=self._code,
        )
        self._driver.sink.post(
            WorkerRegistered(
                worker=context.worker,
                incarnation=self._driver.state.incarnation,
                node=context.node,
                run=context.run,
                pid=os.getpid(),
                address=address,
                terms=terms,
                has_state_of=last_step,
                client_id=self._bus.client_id if self._bus else 0,
            )
        )


_KERNEL_VARIABLES = (
    "ATEN_CPU_CAPABILITY",
    "CUBLAS_WORKSPACE_CONFIG",
    "DNNL_DEFAULT_FPMATH_MODE",
    "DNNL_MAX_CPU_ISA",
    "MKL_CBWR",
    "MKL_DEBUG_CPU_TYPE",
    "MKL_ENABLE_INSTRUCTIONS",
    "NVIDIA_TF32_OVERRIDE",
    "ONEDNN_DEFAULT_FPMATH_MODE",
    "ONEDNN_MAX_CPU_ISA",
    "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE",
)
"""The environment variables with which math libraries select their kernels."""


def has_deterministic_kernels(parameters: Iterable[torch.Tensor]) -> bool:
    """Return whether all processes on the same hardware compute the same gradients for these parameters.

    CPU kernels are deterministic by default. On an accelerator, the script must require
    deterministic algorithms, and cuDNN must not select kernels by timing them, because each process
    can select different ones.
    """
    return all(parameter.is_cpu for parameter in parameters) or (
        torch.are_deterministic_algorithms_enabled()
        and not torch.is_deterministic_algorithms_warn_only_enabled()
        and not torch.backends.cudnn.benchmark
    )


def numeric_contract(parameters: Iterable[torch.Tensor] = ()) -> dict[str, str]:
    """Return the settings of this process that affect floating-point results and are compared between workers.

    The configured number of intra-op threads affects results, but the number of cores does not. The
    instruction set, the library versions, and the devices and memory formats of the parameters
    affect them too.
    """
    tensors = list(parameters)
    devices = {tensor.device for tensor in tensors}
    settings = {
        "torch": str(torch.__version__),
        "threads": str(torch.get_num_threads()),
        "interop": _get_interop_threads(),
        "machine": platform.machine(),
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        "deterministic": _deterministic_mode(),
        "mkldnn": str(torch.backends.mkldnn.is_available() and torch.backends.mkldnn.enabled),
        "mkldnn_fp32": _mkldnn_precision(),
        "matmul_precision": torch.get_float32_matmul_precision(),
        "default_dtype": str(torch.get_default_dtype()).removeprefix("torch."),
        "flush_denormal": str(_flushes_denormals()),
        "nnpack": str(torch.backends.nnpack.is_available()),
        "einsum": _einsum(),
        "memory_format": _memory_format(tensors),
        "device": "+".join(sorted({device.type for device in devices})) or "cpu",
    }
    if models := set(filter(None, map(_accelerator_model, devices))):
        settings["device_model"] = "+".join(sorted(models))
    settings |= {
        f"env.{name}": os.environ[name] for name in _KERNEL_VARIABLES if os.environ.get(name)
    }
    if any(device.type == "cuda" for device in devices):
        settings |= _get_cuda_settings()
    return settings


def _deterministic_mode() -> str:
    enabled = torch.are_deterministic_algorithms_enabled()
    return (
        "warn_only"
        if enabled and torch.is_deterministic_algorithms_warn_only_enabled()
        else str(enabled)
    )


def _get_interop_threads() -> str:
    """Return the number of inter-op threads.

    The default depends on the number of cores, and affects no result.
    """
    threads = torch.get_num_interop_threads()
    return "cores" if threads in {os.cpu_count(), len(os.sched_getaffinity(0))} else str(threads)


def _mkldnn_precision() -> str:
    mkldnn = torch.backends.mkldnn
    parts = [mkldnn] + [
        part
        for name in ("matmul", "conv", "rnn")
        if (part := getattr(mkldnn, name, None)) is not None
    ]
    precisions = [str(getattr(part, "fp32_precision", "none")) for part in parts]
    return ",".join(precisions) if set(precisions) != {"none"} else "none"


def _flushes_denormals() -> bool:
    """Return whether the CPU flushes denormal numbers to zero, as after ``torch.set_flush_denormal(True)``."""
    return bool((torch.full((8,), 1e-310, dtype=torch.float64, device="cpu") * 1.0 == 0.0).all())


def _einsum() -> str:
    # The opt_einsum package changes the order of contractions.
    einsum = torch.backends.opt_einsum
    return str(einsum.strategy) if einsum.is_available() and einsum.enabled else "left to right"


def _memory_format(tensors: list[torch.Tensor]) -> str:
    strided = [(number, t.stride()) for number, t in enumerate(tensors) if not t.is_contiguous()]
    if not strided:
        return "contiguous"
    return (
        f"{len(strided)} of {len(tensors)} not contiguous "
        f"({hashlib.sha256(repr(strided).encode()).hexdigest()[:8]})"
    )


def _accelerator_model(device: torch.device) -> str:
    """Return the model name of an accelerator, or an empty string for the CPU and for backends that report none."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or device.type != accelerator.type:
        return ""
    get_name = getattr(torch.get_device_module(device), "get_device_name", None)
    return "" if get_name is None else str(get_name(device))


def _get_cuda_settings() -> dict[str, str]:
    """Return the settings that affect results with CUDA.

    ``torch.accelerator`` does not provide them.
    """
    cudnn = torch.backends.cudnn
    matmul = torch.backends.cuda.matmul
    sdp = torch.backends.cuda
    kernels = {
        "flash": sdp.flash_sdp_enabled(),
        "efficient": sdp.mem_efficient_sdp_enabled(),
        "math": sdp.math_sdp_enabled(),
    }
    return {
        "cuda": str(torch.version.cuda),
        "cudnn": f"{cudnn.version()} {'on' if cudnn.enabled else 'off'}",
        "cudnn_benchmark": str(cudnn.benchmark),
        "cudnn_deterministic": str(cudnn.deterministic),
        "tf32": f"matmul {matmul.allow_tf32}, cudnn {cudnn.allow_tf32}",
        "reduced_precision": f"fp16 {matmul.allow_fp16_reduced_precision_reduction}, "
        f"bf16 {matmul.allow_bf16_reduced_precision_reduction}",
        "attention": "+".join(name for name, on in kernels.items() if on),
    }
