"""Tests that the weights digest covers every bit of every tensor, whatever its dtype and layout."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit._utils.errors import StateError
from reknit.worker.ring.protocol.verification import Ballot, majority_vote
from reknit.worker.ring.replica.digest import SKETCH_REGIONS, WeightsDigest
from reknit.worker.ring.replica.flat_state import verify_and_view_copy, views, write
from reknit.worker.ring.replica.serialization import capture
from reknit.worker.ring.replica.tracked import Tracked
from support.worker import flat_state


class MixedTensors(torch.nn.Module):
    """A module with parameters and buffers of many dtypes and layouts."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.plain = torch.nn.Parameter(torch.randn(7, 5))
        self.narrow = torch.nn.Parameter(torch.randn(6).to(torch.bfloat16))
        self.wide = torch.nn.Parameter(torch.randn(3, dtype=torch.float64))
        self.wave = torch.nn.Parameter(torch.randn(4, dtype=torch.complex64))
        self.scalar = torch.nn.Parameter(torch.tensor(1.5))
        self.image = torch.nn.Parameter(
            torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last)
        )
        self.gaps = torch.nn.Parameter(torch.randn(6, 6)[:, ::2])
        self.frozen = torch.nn.Parameter(torch.randn(3), requires_grad=False)
        self.none = torch.nn.Parameter(torch.empty(0, 3))
        self.tied = self.plain
        self.register_buffer("mean", torch.randn(5))
        self.register_buffer("count", torch.tensor(3))
        self.register_buffer("mask", torch.tensor([True, False]), persistent=False)


def digest_of(tracked: Tracked) -> WeightsDigest:
    names = [name for name, _ in tracked.buffers()]
    return WeightsDigest(
        tracked.parameters(), names, lambda: [tensor for _, tensor in tracked.buffers()]
    )


def _storage(tensor: torch.Tensor) -> memoryview:
    """Return the storage's raw bytes. Writes to them bypass PyTorch's version counters."""
    flat = torch.empty(0, dtype=torch.uint8).set_(tensor.detach().untyped_storage())
    return flat.numpy().data


def flip(tensor: torch.Tensor, index: int, bit: int) -> None:
    """Flip one bit of one element in place."""
    size = tensor.element_size()
    at = [0] * tensor.dim()
    rest = index
    for d in reversed(range(tensor.dim())):
        rest, at[d] = divmod(rest, tensor.shape[d])
    first = (
        tensor.storage_offset() + sum(i * s for i, s in zip(at, tensor.stride(), strict=True))
    ) * size
    _storage(tensor)[first + bit // 8] ^= 1 << bit % 8


def test_equal_weights_have_equal_digests() -> None:
    a, b = digest_of(Tracked(model=MixedTensors())), digest_of(Tracked(model=MixedTensors()))
    assert a.compute() == a.compute() == b.compute() != 0


def test_digest_ignores_the_stride_of_a_single_element() -> None:
    column = torch.tensor([[1.0, 2.0, 3.0]])[:, 1]
    assert column.stride() == (3,)
    expected = WeightsDigest([("weight", torch.tensor([2.0]))]).compute()
    assert WeightsDigest([("weight", column)]).compute() == expected


def test_digest_covers_every_element() -> None:
    model = MixedTensors()
    weights = digest_of(Tracked(model=model))
    expected = weights.compute()
    seen = {expected}
    tensors = [*model.parameters(), *(b for _, b in model.named_buffers())]
    for tensor in tensors:
        for index in range(tensor.numel()):
            for bit in (0, 7, 8 * tensor.element_size() - 1):
                flip(tensor, index, bit)
                seen.add(weights.compute())
                flip(tensor, index, bit)
        assert weights.compute() == expected
    assert len(seen) > sum(t.numel() for t in tensors)


class AcceleratorParameter(torch.nn.Parameter):
    """A parameter that is hashed through its checksum, like a parameter on an accelerator."""

    is_cpu = False


@pytest.mark.parametrize("kind", [torch.nn.Parameter, AcceleratorParameter])
def test_sketch_distinguishes_a_flipped_bit_from_a_different_update(
    kind: type[torch.nn.Parameter],
) -> None:
    torch.manual_seed(0)
    parameters = [kind(torch.randn(64, 64)) for _ in range(SKETCH_REGIONS)]
    weights = WeightsDigest(
        [(str(number), parameter) for number, parameter in enumerate(parameters)]
    )

    def ballot(worker: str) -> Ballot:
        digest, sketch = weights.compute_with_sketch()
        return Ballot(worker, digest, sketch=sketch)

    majority = [ballot("a"), ballot("b")]
    flip(parameters[0], 0, 0)
    (flipped,) = majority_vote("weights", "in step 5", [*majority, ballot("c")]).wrong
    for parameter in parameters:
        parameter.detach().mul_(0.999)
    (updated,) = majority_vote("weights", "in step 5", [*majority, ballot("c")]).wrong
    assert (flipped.by, updated.by) == ("majority", "script")


def test_serialized_state_has_same_digest_as_live_state() -> None:
    tracked = Tracked(model=MixedTensors())
    weights = digest_of(tracked)
    layout = flat_state.describe(tracked)
    memory = bytearray(layout.total)
    flat_state.copy_out(tracked, layout, memory)
    assert weights.make_state_hasher()(views(layout, memory)) == weights.compute()
    entry = next(e for e in layout.entries if e.path == "model.image")
    memory[entry.offset + 17] ^= 4
    assert weights.make_state_hasher()(views(layout, memory)) != weights.compute()


def test_digest_follows_reassigned_parameter_data() -> None:
    model = torch.nn.Linear(3, 2)
    weights = digest_of(Tracked(model=model))
    before = weights.compute()
    model.weight.data = model.weight.data.clone()
    assert weights.compute() == before
    model.weight.data = model.weight.data + 1
    assert weights.compute() != before


def test_tensors_are_hashed_without_copying() -> None:
    model = torch.nn.Linear(1000, 4000, bias=False)
    weights = digest_of(Tracked(model=model))
    weights.compute()
    _, at, raw = weights._cache[0]
    assert at == model.weight.data_ptr()
    assert raw.nbytes == 16_000_000


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 599), st.integers(0, 31))
def test_any_bit_flip_changes_digest(index: int, bit: int) -> None:
    model = torch.nn.Linear(30, 20, bias=False)
    weights = digest_of(Tracked(model=model))
    before = weights.compute()
    flip(model.weight, index, bit)
    assert weights.compute() != before


@pytest.mark.parametrize("size", [64, 192, 4096])
def test_partial_copies_form_the_state_and_have_its_digest(size: int) -> None:
    tracked = Tracked(model=MixedTensors())
    captured, weights = capture(tracked), digest_of(tracked)
    whole = bytearray(captured.layout.total)
    write(captured, whole)
    for first in range(0, len(whole), size):
        part = range(first, min(first + size, len(whole)))
        memory = bytearray(b"\xff" * len(part))
        write(captured, memory, part)
        assert memory == whole[part.start : part.stop]
        assert (
            weights.make_state_hasher()(verify_and_view_copy(captured, memory, part))
            == weights.compute()
        )


def test_corrupted_copy_of_part_of_a_tensor_is_detected() -> None:
    captured, memory = capture(Tracked(model=torch.nn.Linear(40, 40))), bytearray(4096)
    write(captured, memory, range(64, 4160))
    memory[17] ^= 4
    with pytest.raises(StateError, match=r"model\.weight changed while"):
        verify_and_view_copy(captured, memory, range(64, 4160))
