"""Tests that serialization preserves the bits, names and containers of tracked state."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError, WireError
from reknit.checkpoint.codec import parse_dtype
from reknit.checkpoint.description import ITEM_BYTES
from reknit.worker.ring.replica.replica import PIECE_BYTES
from reknit.worker.ring.tracked import Tracked
from support.worker.sent_state import (
    digest,
    pieces_of,
    replica_of,
    send,
    small,
)

# Modules


class EveryTensor(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        for name in ITEM_BYTES:
            dtype = parse_dtype(name)
            for shape in ((), (0, 3), (5,), (3, 4)):
                raw = torch.randint(0, 256, (*shape, ITEM_BYTES[name]), dtype=torch.uint8)
                if dtype is torch.bool:
                    raw = raw % 2
                value = (
                    raw.view(dtype).reshape(shape)
                    if raw.numel()
                    else torch.empty(shape, dtype=dtype)
                )
                self.register_buffer(f"{name}_{len(shape)}_{value.numel()}", value)
        self.turned = nn.Parameter(torch.randn(4, 3).t())
        self.strided = nn.Parameter(torch.randn(10)[::2])
        self.frozen = nn.Parameter(torch.randn(2), requires_grad=False)
        self.channels_last = nn.Parameter(
            torch.randn(1, 2, 3, 3).to(memory_format=torch.channels_last)
        )
        self.register_buffer("expanded", torch.randn(1, 3).expand(2, 3))
        self.register_buffer("conjugated", torch.randn(2, dtype=torch.complex64).conj())
        self.register_buffer("nothing", None)


def raw(tensor: torch.Tensor) -> bytes:
    whole = tensor.detach().resolve_conj().contiguous().view(-1)
    return whole.view(torch.uint8).numpy().tobytes() if whole.numel() else b""


@pytest.mark.filterwarnings("ignore:ComplexHalf")
def test_every_dtype_and_layout_round_trips_bitwise() -> None:
    donor, receiver = EveryTensor(1), EveryTensor(2)
    send(Tracked(model=donor), Tracked(model=receiver))
    theirs = {**dict(donor.named_parameters()), **dict(donor.named_buffers())}
    ours = {**dict(receiver.named_parameters()), **dict(receiver.named_buffers())}
    assert theirs.keys() == ours.keys()
    for name, tensor in theirs.items():
        assert ours[name].dtype == tensor.dtype, name
        assert ours[name].shape == tensor.shape, name
        assert raw(ours[name]) == raw(tensor), name
    assert not receiver.frozen.requires_grad


def test_parameters_are_changed_in_place_and_keep_their_gradients() -> None:
    donor, receiver = small(1), small(2)
    receiver(torch.randn(4, 3)).sum().backward()
    before = {
        name: (id(p), p.grad.clone())
        for name, p in receiver.named_parameters()
        if p.grad is not None
    }
    send(Tracked(model=donor), Tracked(model=receiver))
    for name, parameter in receiver.named_parameters():
        assert id(parameter) == before[name][0]
        assert parameter.grad is not None
        assert torch.equal(parameter.grad, before[name][1])


class Counting(nn.Module):
    """A module that reassigns its buffers in forward, as many models do."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("count", torch.zeros((), dtype=torch.int64))
        self.register_buffer("mean", torch.zeros(1), persistent=False)
        self.register_buffer("late", None)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.count = self.count + 1
        self.mean = torch.cat([self.mean, x.mean().view(1)])
        self.late = x.detach().sum()
        if not hasattr(self, "lazy"):
            self.register_buffer("lazy", x.detach().clone(), persistent=False)
        return self.norm(x)


def test_buffers_assigned_in_forward_are_transferred() -> None:
    donor, receiver = Counting(), Counting()
    for i in range(30):
        torch.manual_seed(i)
        donor(torch.randn(4, 3))
    send(Tracked(model=donor), Tracked(model=receiver))
    for name, buffer in donor.named_buffers():
        assert torch.equal(dict(receiver.named_buffers())[name], buffer), name
    assert receiver.count.item() == 30
    assert receiver.mean.shape == (31,)
    assert receiver._non_persistent_buffers_set == {"mean", "lazy"}
    receiver(torch.randn(4, 3))


def test_tied_weights_are_serialized_once_and_stay_tied() -> None:
    def tied() -> nn.Module:
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        model[1].weight = model[0].weight
        return model

    donor, receiver = tied(), tied()
    tracked = Tracked(model=donor, same=donor)
    send(tracked, Tracked(model=receiver, same=receiver))
    assert len(replica_of(tracked).capture().tensors) == 3
    assert receiver[1].weight is receiver[0].weight
    assert torch.equal(receiver[0].weight, donor[0].weight)
    assert tuple(map(" ".join, tracked.signature().items())) == (
        "model.0.weight float32 (4, 4)",
        "model.0.bias float32 (4,)",
        "model.1.bias float32 (4,)",
    )


def test_weights_tied_only_in_receiver_are_rejected() -> None:
    donor = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    receiver = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    receiver[1].weight = receiver[0].weight
    with pytest.raises(StateError, match=r"model\.1\.weight is tied"):
        send(Tracked(model=donor), Tracked(model=receiver))


class Remembering(nn.Linear):
    def __init__(self) -> None:
        super().__init__(2, 2)
        self.seen: dict[str, Any] = {}

    def get_extra_state(self) -> Any:
        return {"seen": self.seen, "tensor": torch.arange(3)}

    def set_extra_state(self, state: Any) -> None:
        self.seen = state["seen"]
        assert torch.equal(state["tensor"], torch.arange(3))


def test_extra_state_of_modules_is_transferred() -> None:
    donor, receiver = nn.Sequential(Remembering()), nn.Sequential(Remembering())
    donor[0].seen = {"words": ("a", 2**70)}
    send(Tracked(model=donor), Tracked(model=receiver))
    assert receiver[0].seen == {"words": ("a", 2**70)}


@pytest.mark.parametrize(
    ("donor", "receiver", "text"),
    [
        (
            nn.Linear(2, 3),
            nn.Linear(3, 2),
            r"model\.weight is float32 \(2, 3\) .* but float32 \(3, 2\)",
        ),
        (nn.Linear(2, 3), nn.Linear(2, 3).bfloat16(), r"model\.weight is bfloat16"),
        (nn.Linear(2, 3), nn.Linear(2, 3, bias=False), r"model\.bias is None in the model"),
        (nn.Linear(2, 3, bias=False), nn.Linear(2, 3), r"does not contain model\.bias"),
        (nn.Sequential(nn.Linear(2, 3)), nn.Linear(2, 3), r"does not contain model\.weight"),
    ],
)
def test_mismatched_model_is_rejected_before_any_change(
    donor: nn.Module, receiver: nn.Module, text: str
) -> None:
    before = {name: p.clone() for name, p in receiver.named_parameters()}
    with pytest.raises(StateError, match=text):
        send(Tracked(model=donor), Tracked(model=receiver))
    assert all(torch.equal(p, before[name]) for name, p in receiver.named_parameters())


def test_saved_layer_that_the_model_lacks_is_rejected() -> None:
    donor, receiver = (
        nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1)),
        nn.Sequential(nn.Linear(2, 3)),
    )
    with pytest.raises(StateError, match=r'Unexpected key.*"1\.weight"'):
        send(Tracked(model=donor), Tracked(model=receiver))


def test_different_tracked_names_are_rejected() -> None:
    with pytest.raises(StateError, match=r"contains \['model'\], .* declares \['net'\]"):
        send(Tracked(model=small(0)), Tracked(net=small(0)))


def test_lazy_and_meta_parameters_are_named_in_error() -> None:
    with pytest.raises(StateError, match=r"model\.weight is an uninitialized parameter"):
        replica_of(Tracked(model=nn.LazyLinear(3))).capture()
    with pytest.raises(StateError, match=r"model\.weight is on the meta device"):
        replica_of(Tracked(model=nn.Linear(2, 2, device="meta"))).capture()


def test_invalid_name_is_rejected() -> None:
    with pytest.raises(StateError, match="invalid name"):
        Tracked(**{"a.b": small(1)})


def test_optimizer_over_untracked_tensors_is_rejected() -> None:
    model, hidden = small(0), nn.Linear(2, 5)
    optimizer = torch.optim.SGD([*model.parameters(), *hidden.parameters()], lr=0.1)
    with pytest.raises(StateError, match=r"no tracked module: group 0, index 6, float32 \(5, 2\)"):
        replica_of(Tracked(model=model, optimizer=optimizer)).capture()


class Custom:
    """A user-defined stateful object with tensors and containers."""

    def __init__(self, value: int) -> None:
        self.value = value
        self.tensor = torch.full((2, 2), float(value))

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value, "tensor": self.tensor, ("key", 1): [{self.value}, None]}

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        assert state["key", 1] == [{state["value"]}, None]
        self.value, self.tensor = state["value"], state["tensor"]


class Broken(Custom):
    def load_state_dict(self, state: dict[Any, Any]) -> None:
        raise KeyError("nope")


def test_custom_objects_are_transferred_and_load_errors_name_them() -> None:
    receiver = Custom(2)
    send(Tracked(thing=Custom(7)), Tracked(thing=receiver))
    assert receiver.value == 7
    assert torch.equal(receiver.tensor, torch.full((2, 2), 7.0))
    with pytest.raises(StateError, match=r"failed to restore thing: KeyError: 'nope'"):
        send(Tracked(thing=Custom(7)), Tracked(thing=Broken(1)))


def test_empty_state_round_trips() -> None:
    assert send(Tracked(), Tracked(), compare=True) == []


# The stream


def test_large_values_are_sent_in_bounded_pieces() -> None:
    weights = torch.randn(700, 900).t()
    donor = Tracked(weights=weights, text="x" * 3 * PIECE_BYTES)
    receiver = Tracked(weights=torch.zeros(900, 700), text="")
    assert max(map(len, pieces_of(donor))) == PIECE_BYTES
    send(donor, receiver)
    assert torch.equal(receiver.items.values["weights"], weights)
    assert digest(donor) == digest(receiver)


def test_sender_passes_views_of_its_tensors() -> None:
    weights = torch.zeros(4, dtype=torch.uint8)
    pieces: list[bytes | memoryview] = []
    replica_of(Tracked(weights=weights)).send_state(pieces.append)
    weights += 1
    assert list(pieces[-1]) == [1, 1, 1, 1]


def test_interrupted_transfer_changes_nothing() -> None:
    receiver = Tracked(model=small(1))
    before = digest(receiver)
    receive = Mock(side_effect=[*pieces_of(Tracked(model=small(0)))[:-1], ConnectionError])
    with pytest.raises(ConnectionError):
        replica_of(receiver).load_state(receive, compare=False)
    assert digest(receiver) == before


def test_unserializable_state_fails_only_the_receiver() -> None:
    receive = Mock(side_effect=pieces_of(Tracked(value=[print])))
    with pytest.raises(StateError, match=r"value\.0 is a builtin"):
        replica_of(Tracked(value=[])).load_state(receive, compare=False)


def test_receiver_without_enough_memory_fails_with_that_cause() -> None:
    replica = replica_of(Tracked(model=small(0)))
    description = replica.capture().description
    huge = replace(description.tensors[0], size=2**60)
    data = msgpack_codec.encode(replace(description, tensors=(huge,)))
    receive = Mock(side_effect=[msgpack_codec.encode(len(data)), data])
    with pytest.raises(StateError, match=f"failed to allocate {2**60} bytes"):
        replica.load_state(receive, compare=False)


def test_corrupted_description_is_rejected() -> None:
    tracked = Tracked(model=small(0))
    size, description, *_ = pieces_of(tracked)
    with pytest.raises(WireError):
        replica_of(tracked).load_state(Mock(side_effect=[size, description[::-1]]), compare=False)


def test_differences_omit_a_value_that_is_nan_in_both_states() -> None:
    donor = Tracked(model=small(0), best=float("nan"), rate=0.1)
    tracked = Tracked(model=small(0), best=float("nan"), rate=0.2)
    assert send(donor, tracked, compare=True) == ["rate is 0.2 here and 0.1 there"]
