"""Copies, adds, hashes and checks the gradients that a micro-batch has left in ``.grad``."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence

import torch

from reknit._compat import torch_internals
from reknit.worker.process import accelerator
from reknit.worker.process.accelerator import HOST, Downloads
from reknit.worker.state.tensors.tensor_bytes import row_sums

from .buffer_strategies import as_real
from .gradient_layout import GradientLayout, needs_fp64, real_shape


def scaled_gradients(layout: GradientLayout, scale: float) -> Iterator[torch.Tensor]:
    """Yield each existing gradient in fp32 or fp64, multiplied by ``scale``."""
    for parameter, grad in zip(
        layout.parameters_in_buffer_order, _current_gradients(layout), strict=True
    ):
        if grad is not None:
            yield _scaled(grad, _full_precision(parameter), scale)


def gradient_digest(layout: GradientLayout, scale: float) -> int:
    """Return a nonzero digest of the gradients.

    It waits for the device, which only sends their checksums.
    """
    missing = torch.tensor(
        [p.grad is None for p in layout.parameters_in_buffer_order], dtype=torch.uint8, device=HOST
    )
    total_bytes = sum(
        _full_precision(p).itemsize * math.prod(real_shape(p))
        for p in layout.parameters_in_buffer_order
    )

    def summarize(grad: torch.Tensor) -> torch.Tensor:
        # `view(-1)` would keep any stride of a single element, which a view as bytes rejects.
        data = grad.contiguous().as_strided((grad.numel(),), (1,)).view(torch.uint8)
        if data.device == HOST:
            return data
        return row_sums(data, total_bytes=total_bytes)

    summaries = map(summarize, scaled_gradients(layout, scale))
    return accelerator.hash_bytes(itertools.chain([missing], summaries))


def check_finite(
    layout: GradientLayout, sums: torch.Tensor, downloads: Downloads
) -> Callable[[], bool]:
    """Start to check the gradients for NaN and Inf.

    Call the returned function for the result once ``downloads`` has completed.

    ``sums`` is the buffer to which the gradients were added. A finite sum implies finite
    gradients, so one check per section is usually enough on the CPU.
    """
    if sums.is_cpu and all(math.isfinite(values.sum()) for values in layout.section_views(sums)):
        return lambda: True

    gradients = [grad for grad in _current_gradients(layout) if grad is not None and grad.numel()]
    on_devices = [grad for grad in gradients if not grad.is_cpu]
    finite = all(grad.isfinite().all() for grad in gradients if grad.is_cpu)
    if not on_devices:
        return lambda: finite
    largest = downloads.start(torch.nn.utils.get_total_norm(on_devices, math.inf))
    return lambda: finite and math.isfinite(largest)


def copy_gradients(layout: GradientLayout, views: Sequence[torch.Tensor], scale: float) -> None:
    """Write the gradients, multiplied by ``scale``, to the views of a flat buffer."""
    targets = []
    sources = []
    for view, grad in zip(views, _current_gradients(layout), strict=True):
        if grad is None:
            view.zero_()
        else:
            targets.append(view)
            sources.append(grad)
    if targets:
        torch_internals.copy_all(targets, sources)

    if scale != 1.0:
        for view in views:
            view.mul_(scale)


def add_gradients(layout: GradientLayout, views: Sequence[torch.Tensor], scale: float) -> None:
    """Add what :func:`copy_gradients` would write to the views of a flat buffer."""
    for view, grad in zip(views, _current_gradients(layout), strict=True):
        if grad is None:
            # A missing gradient counts as zeros. Adding them turns -0.0 into 0.0, as it would if
            # a different worker had computed this slot and the all-reduce had added them.
            view.add_(0.0)
        else:
            # `add_(grad, alpha=scale)` may skip the rounding of the product, and would then not be
            # bitwise identical to the sum of two copied gradients.
            view.add_(_scaled(grad, view.dtype, scale).to(view.device))


def _current_gradients(layout: GradientLayout) -> list[torch.Tensor | None]:
    return [_dense_gradient(parameter) for parameter in layout.parameters_in_buffer_order]


def _full_precision(parameter: torch.Tensor) -> torch.dtype:
    return torch.float64 if needs_fp64(parameter) else torch.float32


def _dense_gradient(parameter: torch.Tensor) -> torch.Tensor | None:
    """Return a parameter's gradient, if any, as a real, strided and detached tensor."""
    grad = parameter.grad
    if grad is None:
        return None
    if grad.requires_grad:
        grad = grad.detach()
    if grad.layout is not torch.strided:
        grad = grad.to_dense()
    return as_real(grad)


def _scaled(grad: torch.Tensor, dtype: torch.dtype, scale: float) -> torch.Tensor:
    converted = grad.to(dtype)
    return converted if scale == 1.0 else converted * scale
