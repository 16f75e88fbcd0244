"""Tests that the weights digest covers every bit of every tensor, whatever its dtype and layout."""

from __future__ import annotations

import operator

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit.worker.ring.replica.replica import SKETCH_REGIONS, Replica
from reknit.worker.ring.tracked import Tracked
from support.worker.sent_state import digest, replica_of, send, small, train, two_groups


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


def hashes(replica: Replica) -> tuple[int, int]:
    replica.start_digest()
    return replica.weights_digest()[:2]


def compute(replica: Replica) -> int:
    return hashes(replica)[0]


def holding(*tensors: torch.Tensor) -> Replica:
    return replica_of(Tracked(model=torch.nn.ParameterList(tensors)))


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
    a, b = replica_of(Tracked(model=MixedTensors())), replica_of(Tracked(model=MixedTensors()))
    assert compute(a) == compute(a) == compute(b) != 0


def test_digest_ignores_the_stride_of_a_single_element() -> None:
    column = torch.tensor([[1.0, 2.0, 3.0]])[:, 1]
    assert column.stride() == (3,)
    expected = compute(holding(torch.tensor([2.0])))
    assert compute(holding(column)) == expected


def test_digest_covers_every_element() -> None:
    model = MixedTensors()
    weights = replica_of(Tracked(model=model))
    expected = compute(weights)
    seen = {expected}
    tensors = [*model.parameters(), *(b for _, b in model.named_buffers())]
    for tensor in tensors:
        for index in range(tensor.numel()):
            for bit in (0, 7, 8 * tensor.element_size() - 1):
                flip(tensor, index, bit)
                seen.add(compute(weights))
                flip(tensor, index, bit)
        assert compute(weights) == expected
    assert len(seen) > sum(t.numel() for t in tensors)


def test_spread_tells_one_changed_element_from_a_changed_tensor() -> None:
    model = MixedTensors()
    replica = replica_of(Tracked(model=model))

    def spread() -> bytes:
        replica.start_digest()
        return replica.weights_digest()[2].to_bytes(8)

    def changed_parts(before: bytes) -> int:
        return sum(old != new for old, new in zip(before, spread(), strict=True))

    for tensor in model.parameters():
        for index in range(tensor.numel()):
            before = spread()
            flip(tensor, index, 0)
            flip(tensor, index, 8 * tensor.element_size() - 1)
            assert changed_parts(before) <= 1
    before = spread()
    model.image.data.mul_(0.5)
    assert changed_parts(before) == 2


class AcceleratorParameter(torch.nn.Parameter):
    """A parameter that is hashed through its checksum, like a parameter on an accelerator."""

    is_cpu = False


@pytest.mark.parametrize("kind", [torch.nn.Parameter, AcceleratorParameter])
def test_sketch_distinguishes_a_flipped_bit_from_a_different_update(
    kind: type[torch.nn.Parameter],
) -> None:
    torch.manual_seed(0)
    parameters = [kind(torch.randn(64, 64)) for _ in range(SKETCH_REGIONS)]
    weights = holding(*parameters)

    def sketch() -> bytes:
        return hashes(weights)[1].to_bytes(SKETCH_REGIONS)

    before = sketch()
    flip(parameters[0], 0, 0)
    assert sum(map(operator.ne, before, sketch())) == 1
    for parameter in parameters:
        parameter.detach().mul_(0.999)
    assert sum(map(operator.ne, before, sketch())) >= SKETCH_REGIONS - 1


def test_transferred_state_has_the_same_digest() -> None:
    model = MixedTensors()
    donor, receiver = Tracked(model=model), Tracked(model=MixedTensors())
    flip(model.image, 4, 2)
    assert compute(replica_of(donor)) != compute(replica_of(receiver))
    send(donor, receiver)
    assert hashes(replica_of(donor)) == hashes(replica_of(receiver))


def test_digest_follows_reassigned_parameter_data() -> None:
    model = torch.nn.Linear(3, 2)
    weights = replica_of(Tracked(model=model))
    before = compute(weights)
    model.weight.data = model.weight.data.clone()
    assert compute(weights) == before
    model.weight.data = model.weight.data + 1
    assert compute(weights) != before


def test_tensors_are_hashed_without_copying() -> None:
    model = torch.nn.Conv2d(3, 4, 5, bias=False).to(memory_format=torch.channels_last)
    weights = replica_of(Tracked(model=model))
    compute(weights)
    assert weights._addresses == [model.weight.data_ptr()]


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 599), st.integers(0, 31))
def test_any_bit_flip_changes_digest(index: int, bit: int) -> None:
    model = torch.nn.Linear(30, 20, bias=False)
    weights = replica_of(Tracked(model=model))
    before = compute(weights)
    flip(model.weight, index, bit)
    assert compute(weights) != before


def test_state_digest_covers_values_and_options_but_not_caches() -> None:
    model = small(0)
    optimizer = two_groups(model)
    tracked = Tracked(model=model, optimizer=optimizer, best=1.0, unserializable=print)
    tracked.caches.add("model.1.running_mean")
    seen = [digest(tracked)]
    model[1].running_mean += 1
    assert digest(tracked) == seen[0]
    model[1].running_var += 1
    seen.append(digest(tracked))
    trained = replica_of(tracked).state_digest(only_trained=True)
    tracked.items.replace("best", 0.5)
    assert replica_of(tracked).state_digest(only_trained=True) == trained
    seen.append(digest(tracked))
    optimizer.param_groups[0]["lr"] = 0.3
    assert len({*seen, digest(tracked)}) == 4


def test_optimizer_digest_covers_the_moments_unless_they_cannot_be_saved() -> None:
    model = small(0)
    optimizer = two_groups(model)
    train(model, optimizer, 1)
    replica = replica_of(Tracked(model=model, optimizer=optimizer))
    before = replica.optimizer_digest()
    flip(optimizer.state[model[0].bias]["exp_avg"], 1, 0)
    assert replica.optimizer_digest() not in (before, 0)
    optimizer.state[model[0].bias]["callback"] = print
    assert replica.optimizer_digest() == 0
