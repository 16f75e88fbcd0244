"""Describes what must be equal on all workers, so that they compute bitwise identical results."""

from __future__ import annotations

import dataclasses
import hashlib
import os
import platform
from collections.abc import Iterable
from pathlib import Path

import torch
import xxhash
from torch.backends import cuda, cudnn, mkldnn, opt_einsum

from reknit.checkpoint.codec import dtype_name
from reknit.config.child_process_env import WorkerContext
from reknit.events import DatasetFingerprint, RunConfiguration
from reknit.worker.device.inventory import model_name
from reknit.worker.process import script_snapshot
from reknit.worker.process.preloading import recorder
from reknit.worker.ring.data.batches import CPU_BUDGET, RESTART_CPU_BUDGET, Batches
from reknit.worker.ring.gradients.buffers import preserve_buffers_and_rng
from reknit.worker.ring.tracked import Tracked
from reknit.worker.state.checks import projections

# Math libraries select their kernels with these.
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


def describe_run(
    context: WorkerContext,
    tracked: Tracked,
    batches: Batches,
    *,
    accumulate: dict[int, int],
    block_size: int,
    has_peers: bool,
) -> RunConfiguration:
    """Save the script's sources, stop recording its imports, and describe the run. Call it once."""
    sources = script_snapshot.save_loaded(Path(context.sources)) if context.sources else {}
    recorder.finish()
    fingerprint = DatasetFingerprint()
    if has_peers and context.verify_weights:
        with preserve_buffers_and_rng(tracked):
            fingerprint = batches.fingerprint(RESTART_CPU_BUDGET if context.attempt else CPU_BUDGET)
    parameters = [parameter for _, parameter in tracked.parameters()]
    return RunConfiguration(
        **dataclasses.asdict(batches.schedule),
        sampler_order_digest=batches.first_order_digest,
        accumulate=accumulate,
        block_size=block_size,
        gradient_dtype=context.gradient_dtype,
        parameters=tuple(map(" ".join, tracked.signature().items())),
        numerics=numeric_contract(parameters),
        deterministic_kernels=has_deterministic_kernels(parameters),
        verify=context.verify_weights,
        transport=context.transport,
        dataset_fingerprint=fingerprint,
        source_digests=sources,
    )


def has_deterministic_kernels(parameters: Iterable[torch.Tensor]) -> bool:
    """Return whether all processes on the same hardware compute the same gradients."""
    return projections.has_deterministic_kernels(on_cpu=all(one.is_cpu for one in parameters))


def _deterministic_mode() -> bool | str:
    is_enabled = torch.are_deterministic_algorithms_enabled()
    if is_enabled and torch.is_deterministic_algorithms_warn_only_enabled():
        return "warn_only"
    return is_enabled


def numeric_contract(parameters: Iterable[torch.Tensor] = ()) -> dict[str, str]:
    """Return all known settings that affect floating-point results.

    The number of intra-op threads does, but the numbers of cores and of inter-op threads do not.
    """
    tensors = list(parameters)
    devices = {tensor.device for tensor in tensors}
    device_types = {device.type for device in devices} or {"cpu"}
    try:
        matmul_precision = torch.get_float32_matmul_precision()
    except RuntimeError:  # The script has set `fp32_precision`, which other entries report.
        matmul_precision = "per backend"
    scopes = mkldnn, *(getattr(mkldnn, name, None) for name in ("matmul", "conv", "rnn"))
    denormals = torch.full((8,), 1e-310, dtype=torch.float64, device="cpu")
    reorders_einsum = opt_einsum.is_available() and opt_einsum.enabled
    settings: dict[str, object] = {
        "torch": torch.__version__,
        "threads": torch.get_num_threads(),
        "machine": platform.machine(),
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        "deterministic": _deterministic_mode(),
        "mkldnn": mkldnn.is_available() and mkldnn.enabled,
        "mkldnn_fp32": ",".join(getattr(scope, "fp32_precision", "none") for scope in scopes),
        "matmul_precision": matmul_precision,
        "default_dtype": dtype_name(torch.get_default_dtype()),
        "flush_denormal": not (denormals * 1.0).any(),
        "nnpack": torch.backends.nnpack.is_available(),
        "einsum": opt_einsum.strategy if reorders_einsum else "left to right",
        "memory_format": _memory_format(tensors),
        "device": "+".join(sorted(device_types)),
    }
    if models := set(map(model_name, devices)) - {""}:
        settings["device_model"] = "+".join(sorted(models))
    for name in _KERNEL_VARIABLES:
        if value := os.environ.get(name):
            settings[f"env.{name}"] = value
    if "cuda" in device_types:
        settings |= _cuda_settings()
    return {name: str(value) for name, value in settings.items()}


def numerics_digest(parameters: Iterable[torch.Tensor]) -> int:
    """Return a digest of `numeric_contract`, except for the CPU next to an accelerator."""
    contract = numeric_contract(parameters)
    del contract["cpu_capability"]
    return xxhash.xxh3_64_intdigest(repr(contract).encode())


def _memory_format(tensors: list[torch.Tensor]) -> str:
    strides = {
        number: tensor.stride()
        for number, tensor in enumerate(tensors)
        if not tensor.is_contiguous()
    }
    if not strides:
        return "contiguous"
    digest = hashlib.sha256(repr(strides).encode()).hexdigest()[:8]
    return f"{len(strides)} of {len(tensors)} not contiguous ({digest})"


def _cuda_settings() -> dict[str, object]:
    matmul = cuda.matmul
    try:
        tf32 = f"matmul {matmul.allow_tf32}, cudnn {cudnn.allow_tf32}"
    except RuntimeError:  # These flags cannot express what was set through `fp32_precision`.
        conv, rnn = (getattr(cudnn, name).fp32_precision for name in ("conv", "rnn"))
        tf32 = f"matmul {matmul.fp32_precision}, conv {conv}, rnn {rnn}"
    attention = {
        "flash": cuda.flash_sdp_enabled(),
        "efficient": cuda.mem_efficient_sdp_enabled(),
        "math": cuda.math_sdp_enabled(),
        "cudnn": cuda.cudnn_sdp_enabled(),
    }
    return {
        "cuda": torch.version.cuda,
        "cudnn": f"{cudnn.version()} {'on' if cudnn.enabled else 'off'}",
        "cudnn_benchmark": cudnn.benchmark,
        "cudnn_deterministic": cudnn.deterministic,
        "tf32": tf32,
        "reduced_precision": f"fp16 {matmul.allow_fp16_reduced_precision_reduction}, "
        f"bf16 {matmul.allow_bf16_reduced_precision_reduction}",
        "attention": "+".join(filter(attention.get, attention)),
    }
