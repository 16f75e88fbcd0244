"""Locates each parameter's gradient in the two gradient sections of a flat buffer.

* The *main* section has the gradients of all parameters with at most 32 bits per real number,
  converted to fp32. With ``--gradient-dtype bf16``, they are converted to bf16 instead, and every
  addition rounds to that precision.
* The *fp64* section has the gradients of fp64 and complex128 parameters.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from reknit.network.reduction.addition import Dtype

from reknit._utils.large_buffers import Buffer
from reknit.events import GradientDtype
from reknit.worker.process import accelerator
from reknit.worker.reduction.flat_layout import Section

# A worker usually cycles through three buffers: the one in which it adds its slots' gradients, the
# result of this step's all-reduce, and that of the previous step.
_CACHED_BUFFERS = 3
_ALIGNMENT = 8


class HostViews(NamedTuple):
    """The gradients of a flat buffer in host memory, as tensors."""

    buffer: Buffer
    gradients: torch.Tensor  # The bytes of the gradient sections.
    section_values: list[torch.Tensor]  # One view for each section that is not empty.
    parameters: list[torch.Tensor]  # One view for each parameter, in the order of the layout.


class GradientLayout:
    """The positions of a fixed list of gradients in a flat buffer.

    Args:
        parameters: The trained parameters, in their order in the flat buffer.
        gradient_dtype: The precision of the main section.

    Attributes:
        device: The device that holds all trained parameters, or the CPU if they are on different
            devices.
        main_dtype: The dtype of the main section.
        sections: The byte ranges of the main and the fp64 section. Either can be empty.
        nbytes: The size of both sections, including the padding between them.
    """

    def __init__(
        self, parameters: Sequence[torch.nn.Parameter], gradient_dtype: GradientDtype
    ) -> None:
        self.parameters_in_buffer_order = parameters
        self.device = accelerator.common_device(parameters)
        self.main_dtype = torch.bfloat16 if gradient_dtype == "bf16" else torch.float32
        # By the ID of the buffer, which the views keep alive.
        self._host_views: dict[int, HostViews] = {}

        # For each parameter, the dtype of its section and the shape of its view.
        self._dtypes = [torch.float64 if needs_fp64(p) else self.main_dtype for p in parameters]
        self._real_shapes = [real_shape(p) for p in parameters]
        # For each section, the number of elements of each gradient in it.
        self._lengths: dict[torch.dtype, list[int]] = {self.main_dtype: [], torch.float64: []}
        for dtype, shape in zip(self._dtypes, self._real_shapes, strict=True):
            self._lengths[dtype].append(math.prod(shape))

        self._padding_start = self.main_dtype.itemsize * sum(self._lengths[self.main_dtype])
        self._fp64_start = aligned(self._padding_start)
        self.nbytes = self._fp64_start + torch.float64.itemsize * sum(self._lengths[torch.float64])
        main_dtype_name: Dtype = "bf16" if gradient_dtype == "bf16" else "f4"
        self.sections = [
            Section(main_dtype_name, 0, self._fp64_start, gradients=True),
            Section("f8", self._fp64_start, self.nbytes, gradients=True),
        ]

    def section_views(self, gradients: torch.Tensor) -> list[torch.Tensor]:
        """Return the values in the bytes of each gradient section, omitting an empty section."""
        bounds = (
            (0, self._padding_start, self.main_dtype),
            (self._fp64_start, gradients.numel(), torch.float64),
        )
        return [gradients[start:end].view(dtype) for start, end, dtype in bounds if end > start]

    def clear_padding(self, gradients: torch.Tensor) -> None:
        """Zero the bytes between the gradient sections, because the result's hash covers them."""
        if self._padding_start < self._fp64_start:
            gradients[self._padding_start : self._fp64_start].zero_()

    def host_views(self, buffer: Buffer) -> HostViews:
        """Return views of a flat buffer in host memory.

        They are cached, because each step would otherwise create a view for every parameter.
        """
        if id(buffer) in self._host_views:
            return self._host_views[id(buffer)]

        if len(self._host_views) == _CACHED_BUFFERS:
            oldest = next(iter(self._host_views))
            del self._host_views[oldest]
        gradients = torch.from_numpy(buffer[: self.nbytes])
        section_values = self.section_views(gradients)
        views = HostViews(buffer, gradients, section_values, self.parameter_views(section_values))
        self._host_views[id(buffer)] = views
        return views

    def parameter_views(self, section_values: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Split the values of the gradient sections into one view for each parameter."""
        nonempty_dtypes = [dtype for dtype, lengths in self._lengths.items() if sum(lengths)]
        parts = {
            dtype: iter(values.split(self._lengths[dtype]))
            for dtype, values in zip(nonempty_dtypes, section_values, strict=True)
        }
        views = []
        for dtype, shape in zip(self._dtypes, self._real_shapes, strict=True):
            if dtype in parts:
                views.append(next(parts[dtype]).view(shape))
            else:  # No parameter of that section has any elements.
                views.append(torch.empty(shape, device=self.device))
        return views


def needs_fp64(parameter: torch.Tensor) -> bool:
    """Return whether a parameter's gradient belongs in the fp64 section."""
    return parameter.dtype.to_real() == torch.float64


def aligned(size: int) -> int:
    """Round a number of bytes up, so that values of any section's dtype can follow them."""
    return math.ceil(size / _ALIGNMENT) * _ALIGNMENT


def real_shape(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return a tensor's shape, with a further dimension of size 2 if the tensor is complex."""
    return (*tensor.shape, 2) if tensor.is_complex() else tuple(tensor.shape)
