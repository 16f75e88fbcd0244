"""Registers a worker with the job, with the run configuration that must match on all workers.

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
    """Publishes ``worker.registered`` before the first step, and again after each eviction."""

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

        self._code = {}
        if context.sources:
            self._code = script_snapshot.save_loaded(Path(context.sources))
        recorder.finish()

        self._content = Content()
        if bus is not None and context.verify_weights:
            seconds = dataset_fingerprint.CPU_BUDGET
            if context.attempt:
                seconds = dataset_fingerprint.RESTART_CPU_BUDGET
            with preserve_buffers_and_rng(tracked):
                self._content = batches.fingerprint(seconds)

    def send(self, last_step: int, address: str) -> None:
        """Register this worker with its last completed step and the address for its peers."""
        context = self._driver.context
        schedule = self._batches.schedule
        parameters = [parameter for _, parameter in self._tracked.parameters()]
        terms = Terms(
            **dataclasses.asdict(schedule),
            sampler_order_digest=self._batches.first_order_digest or 0,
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
        self._driver.terms = terms

        client_id = 0 if self._bus is None else self._bus.client_id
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
                client_id=client_id,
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
    """Return whether all processes on the same hardware compute the same gradients.

    CPU kernels are deterministic by default. On an accelerator, the script must require
    deterministic algorithms, and cuDNN must not select kernels by timing them, because each process
    can select different ones.
    """
    if all(parameter.is_cpu for parameter in parameters):
        return True
    if torch.is_deterministic_algorithms_warn_only_enabled():
        return False
    return torch.are_deterministic_algorithms_enabled() and not torch.backends.cudnn.benchmark


def numeric_contract(parameters: Iterable[torch.Tensor] = ()) -> dict[str, str]:
    """Return the settings that affect floating-point results and must match on all workers.

    The configured number of intra-op threads affects results, but the number of cores does not. The
    instruction set, the library versions, and the devices and memory formats of the parameters
    affect them too.
    """
    tensors = list(parameters)
    devices = {tensor.device for tensor in tensors}
    device_types = {device.type for device in devices} or {"cpu"}
    uses_mkldnn = torch.backends.mkldnn.is_available() and torch.backends.mkldnn.enabled
    settings = {
        "torch": str(torch.__version__),
        "threads": str(torch.get_num_threads()),
        "interop": _get_interop_threads(),
        "machine": platform.machine(),
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        "deterministic": _deterministic_mode(),
        "mkldnn": str(uses_mkldnn),
        "mkldnn_fp32": _mkldnn_precision(),
        "matmul_precision": torch.get_float32_matmul_precision(),
        "default_dtype": str(torch.get_default_dtype()).removeprefix("torch."),
        "flush_denormal": str(_flushes_denormals()),
        "nnpack": str(torch.backends.nnpack.is_available()),
        "einsum": _einsum_strategy(),
        "memory_format": _memory_format(tensors),
        "device": "+".join(sorted(device_types)),
    }

    if models := _accelerator_models(devices):
        settings["device_model"] = "+".join(sorted(models))
    for name in _KERNEL_VARIABLES:
        if value := os.environ.get(name):
            settings[f"env.{name}"] = value
    if "cuda" in device_types:
        settings |= _get_cuda_settings()
    return settings


def _deterministic_mode() -> str:
    enabled = torch.are_deterministic_algorithms_enabled()
    if enabled and torch.is_deterministic_algorithms_warn_only_enabled():
        return "warn_only"
    return str(enabled)


def _get_interop_threads() -> str:
    """Return the number of inter-op threads.

    The default depends on the number of cores, and affects no result.
    """
    threads = torch.get_num_interop_threads()
    if threads in {os.cpu_count(), len(os.sched_getaffinity(0))}:
        return "cores"
    return str(threads)


def _mkldnn_precision() -> str:
    mkldnn = torch.backends.mkldnn
    operators = [getattr(mkldnn, name, None) for name in ("matmul", "conv", "rnn")]
    scopes = [scope for scope in (mkldnn, *operators) if scope is not None]
    precisions = [str(getattr(scope, "fp32_precision", "none")) for scope in scopes]
    if set(precisions) == {"none"}:
        return "none"
    return ",".join(precisions)


def _flushes_denormals() -> bool:
    """Return whether the CPU flushes denormals to zero, as after ``torch.set_flush_denormal``."""
    denormals = torch.full((8,), 1e-310, dtype=torch.float64, device="cpu")
    return bool((denormals * 1.0 == 0.0).all())


def _einsum_strategy() -> str:
    # The opt_einsum package changes the order of contractions.
    einsum = torch.backends.opt_einsum
    if einsum.is_available() and einsum.enabled:
        return str(einsum.strategy)
    return "left to right"


def _memory_format(tensors: list[torch.Tensor]) -> str:
    strided = [
        (number, tensor.stride())
        for number, tensor in enumerate(tensors)
        if not tensor.is_contiguous()
    ]
    if not strided:
        return "contiguous"
    digest = hashlib.sha256(repr(strided).encode()).hexdigest()[:8]
    return f"{len(strided)} of {len(tensors)} not contiguous ({digest})"


def _accelerator_models(devices: Iterable[torch.device]) -> set[str]:
    """Return the model names of the accelerators among ``devices``, if their backend has any."""
    accelerator = torch.accelerator.current_accelerator()
    models = set()
    for device in devices:
        if accelerator is None or device.type != accelerator.type:
            continue
        get_name = getattr(torch.get_device_module(device), "get_device_name", None)
        if get_name is not None:
            models.add(str(get_name(device)))
    return models - {""}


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
    cudnn_status = "on" if cudnn.enabled else "off"
    return {
        "cuda": str(torch.version.cuda),
        "cudnn": f"{cudnn.version()} {cudnn_status}",
        "cudnn_benchmark": str(cudnn.benchmark),
        "cudnn_deterministic": str(cudnn.deterministic),
        "tf32": f"matmul {matmul.allow_tf32}, cudnn {cudnn.allow_tf32}",
        "reduced_precision": f"fp16 {matmul.allow_fp16_reduced_precision_reduction}, "
        f"bf16 {matmul.allow_bf16_reduced_precision_reduction}",
        "attention": "+".join(name for name, enabled in kernels.items() if enabled),
    }
