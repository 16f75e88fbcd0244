"""Collects the settings that determine whether workers compute bitwise identical results.

They form the *numeric contract*: all known settings that affect floating-point
results, such as library versions and thread counts. Workers with the same settings and
deterministic kernels are expected to compute bitwise identical gradients, which is verified by
redundant computation and by comparing weight digests.
"""

from __future__ import annotations

import hashlib
import os
import platform
from collections.abc import Iterable

import torch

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

    The configured number of intra-op threads affects results, but the numbers of cores and of
    inter-op threads do not. The instruction set, the library versions, and the devices and memory
    formats of the parameters affect them too.
    """
    tensors = list(parameters)
    devices = {tensor.device for tensor in tensors}
    device_types = {device.type for device in devices} or {"cpu"}
    uses_mkldnn = torch.backends.mkldnn.is_available() and torch.backends.mkldnn.enabled
    settings = {
        "torch": str(torch.__version__),
        "threads": str(torch.get_num_threads()),
        "machine": platform.machine(),
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        "deterministic": _deterministic_mode(),
        "mkldnn": str(uses_mkldnn),
        "mkldnn_fp32": _mkldnn_precision(),
        "matmul_precision": _matmul_precision(),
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


def _matmul_precision() -> str:
    try:
        return torch.get_float32_matmul_precision()
    except RuntimeError:
        # The script has set `fp32_precision`, which "mkldnn_fp32" and "tf32" report.
        return "per backend"


def _tf32_settings() -> str:
    cudnn = torch.backends.cudnn
    matmul = torch.backends.cuda.matmul
    try:
        return f"matmul {matmul.allow_tf32}, cudnn {cudnn.allow_tf32}"
    except RuntimeError:
        # The older flags cannot express what the script has set through `fp32_precision`.
        conv, rnn = (getattr(cudnn, name).fp32_precision for name in ("conv", "rnn"))
        return f"matmul {matmul.fp32_precision}, conv {conv}, rnn {rnn}"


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
        "cudnn": sdp.cudnn_sdp_enabled(),
    }
    cudnn_status = "on" if cudnn.enabled else "off"
    return {
        "cuda": str(torch.version.cuda),
        "cudnn": f"{cudnn.version()} {cudnn_status}",
        "cudnn_benchmark": str(cudnn.benchmark),
        "cudnn_deterministic": str(cudnn.deterministic),
        "tf32": _tf32_settings(),
        "reduced_precision": f"fp16 {matmul.allow_fp16_reduced_precision_reduction}, "
        f"bf16 {matmul.allow_bf16_reduced_precision_reduction}",
        "attention": "+".join(name for name, enabled in kernels.items() if enabled),
    }
