"""Tests that non-tensor state round-trips with the same values and types."""

from __future__ import annotations

import collections
import datetime
import enum
import math
import pathlib
import struct
import sys
from typing import Any

import hypothesis.strategies as st
import numpy as np
import pytest
import torch
from hypothesis import given

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError, WireError
from reknit.checkpoint.codec import Encoder, check_tensor, decode
from support.torchrun_scripts.quantized_momentum import Quantized


def round_trip(value: Any) -> Any:
    tensors: list[torch.Tensor] = []

    def take(tensor: torch.Tensor, path: str) -> int:
        tensors.append(tensor)
        return len(tensors) - 1

    encoded = Encoder(take).encode(value, "x")
    return decode(
        msgpack_codec.unpack(msgpack_codec.pack(encoded)), lambda number: tensors[number].clone()
    )


def bits(number: float) -> bytes:
    return struct.pack("<d", number)


def same(a: Any, b: Any) -> bool:
    """Return whether two values are recursively equal in type and value.

    Floats are compared bitwise.
    """
    if type(a) is not type(b):
        return False
    if isinstance(a, float):
        return bits(a) == bits(b)
    if isinstance(a, complex):
        return bits(a.real) == bits(b.real) and bits(a.imag) == bits(b.imag)
    if isinstance(a, dict):
        return (
            len(a) == len(b)
            and all(same(x, y) for x, y in zip(a, b, strict=True))
            and all(same(x, y) for x, y in zip(a.values(), b.values(), strict=True))
            and getattr(a, "default_factory", 0) is getattr(b, "default_factory", 0)
        )
    if isinstance(a, list | tuple | collections.deque):
        return (
            len(a) == len(b)
            and all(same(x, y) for x, y in zip(a, b, strict=True))
            and getattr(a, "maxlen", 0) == getattr(b, "maxlen", 0)
        )
    if isinstance(a, torch.Tensor):
        return a.dtype == b.dtype and torch.equal(a, b)
    if isinstance(a, np.ndarray):
        return a.dtype == b.dtype and a.shape == b.shape and a.tobytes() == b.tobytes()
    return bool(a == b)


plain = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.integers(min_value=-(2**200), max_value=2**200)
    | st.floats(allow_nan=True, allow_infinity=True)
    | st.text(st.characters())
    | st.binary(max_size=20)
    | st.binary(max_size=9).map(bytearray)
    | st.complex_numbers(allow_nan=False)
    | st.sampled_from(
        [torch.float32, torch.bfloat16, torch.device("cpu"), torch.Size([2, 3]), torch.Size([])]
    )
    | st.sampled_from(
        [np.float64(1.5), np.int8(-3), np.bool_(True), np.str_("é"), np.datetime64("2020-01-01")]
    )
)
keys = (
    st.integers()
    | st.text(st.characters(), max_size=5)
    | st.booleans()
    | st.tuples(st.integers(), st.text(max_size=3))
    | st.none()
)
hashable = (
    st.integers() | st.text(st.characters(), max_size=5) | st.frozensets(st.integers(), max_size=3)
)


def containers(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    pairs = st.dictionaries(keys, inner, max_size=4)
    return (
        st.lists(inner, max_size=4)
        | st.lists(inner, max_size=4).map(tuple)
        | pairs
        | pairs.map(collections.OrderedDict)
        | pairs.map(lambda d: collections.defaultdict(list, d))
        | pairs.map(lambda d: collections.defaultdict(None, d))
        | st.dictionaries(hashable, st.integers(), max_size=4).map(collections.Counter)
        | st.lists(inner, max_size=4).map(lambda x: collections.deque(x, maxlen=7))
        | st.lists(inner, max_size=4).map(collections.deque)
        | st.sets(hashable, max_size=4)
        | st.frozensets(hashable, max_size=4)
    )


@given(st.recursive(plain, containers, max_leaves=20))
def test_arbitrary_value_round_trips(value: Any) -> None:
    assert same(round_trip(value), value)


@pytest.mark.parametrize(
    "array",
    [
        np.arange(12, dtype=">f8").reshape(3, 4),
        np.asfortranarray(np.arange(12, dtype=np.int16).reshape(3, 4)),
        np.arange(10)[::-2],
        np.array(3.5, dtype=np.float16),
        np.zeros((0, 3), np.complex64),
        np.array(["a", "bcd"]),
        np.array([b"x", b"yz"]),
        np.array(["2020-01-01", "NaT"], dtype="datetime64[ns]"),
        np.array([True, False]),
        np.broadcast_to(np.float32(2), (2, 2)),
        np.array(["", ""]),
        np.arange(4, dtype=np.longdouble),
    ],
    ids=lambda a: f"{a.dtype.str}-{a.shape}",
)
def test_arrays_keep_dtype_shape_and_bits(array: np.ndarray[Any, Any]) -> None:
    assert same(round_trip({"a": array})["a"], array)


def test_numpy_generator_state_round_trips() -> None:
    generator = np.random.default_rng(3)
    generator.random(5)
    state = round_trip(
        {
            "g": generator.bit_generator.state,
            "legacy": np.random.RandomState(1).get_state(legacy=True),
        }
    )
    other = np.random.default_rng(0)
    other.bit_generator.state = state["g"]
    assert other.random() == generator.random()
    np.random.RandomState(2).set_state(state["legacy"])


def test_special_floats_round_trip_bitwise() -> None:
    unusual = struct.unpack("<d", bytes.fromhex("efbeadde0000f87f"))[0]
    for number in (-0.0, math.inf, -math.inf, unusual, 5e-324):
        assert bits(round_trip([number])[0]) == bits(number)


def test_set_encoding_is_independent_of_insertion_order() -> None:
    words = [f"word-{i}" for i in range(50)]
    forward, backward = set(words), set()
    backward.update(words[25:])
    backward.update(words[:25])
    encoder = Encoder(lambda tensor, path: 0)
    assert encoder.encode(forward, "x") == encoder.encode(backward, "x")


def test_state_dict_metadata_is_preserved() -> None:
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(2))
    state = round_trip({"net": model.state_dict()})["net"]
    assert type(state) is collections.OrderedDict
    assert state._metadata == model.state_dict()._metadata


class Shade(enum.Enum):
    DARK = "dark"


class Color(enum.IntEnum):
    RED = 1


class Text(str):
    __slots__ = ()


Pair = collections.namedtuple("Pair", "a b")


@pytest.mark.parametrize(
    "value",
    [
        Shade.DARK,
        Color.RED,
        datetime.datetime(2024, 2, 29, 1, 2, 3, 4, fold=1),  # noqa: DTZ001 - naive datetimes are supported too
        datetime.datetime(2024, 2, 29, tzinfo=datetime.UTC),
        datetime.date(2024, 2, 29),
        datetime.timedelta(days=-1, microseconds=7),
        pathlib.Path("a/b"),
    ],
)
def test_dates_paths_and_enum_members_round_trip(value: Any) -> None:
    assert round_trip({"x": [value]}) == {"x": [value]}
    assert type(round_trip(value)) is type(value)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (lambda: 0, "function"),
        (object(), "object"),
        (enum.Enum("Made", "HERE").HERE, "Made"),
        (Text("x"), "Text"),
        (Pair(1, 2), "Pair"),
        (collections.defaultdict(lambda: 0), "defaultdict"),
        (range(3), "range"),
        (np.array([object()]), "ndarray"),
        (np.zeros(2, dtype=[("a", "f4")]), "ndarray"),
        (torch.Generator(), "Generator"),
        (torch.eye(2).to_sparse(), "sparse"),
        (torch.empty(2, device="meta"), "meta"),
    ],
)
def test_unsupported_value_error_names_path_and_type(value: Any, kind: str) -> None:
    def take(tensor: torch.Tensor, path: str) -> int:
        from reknit.checkpoint.codec import check_tensor

        check_tensor(tensor, path)
        return 0

    with pytest.raises(StateError) as caught:
        Encoder(take).encode({"state": [0, {"fn": value}]}, "ema")
    assert "ema.state.1.fn" in str(caught.value)
    assert kind in str(caught.value)


def test_circular_reference_is_rejected() -> None:
    loop: list[Any] = [1]
    loop.append({"again": loop})
    with pytest.raises(StateError, match=r"x\.1\.again contains itself"):
        round_trip(loop)


def test_shared_reference_is_not_treated_as_circular() -> None:
    shared = [1, 2]
    assert round_trip([shared, shared]) == [[1, 2], [1, 2]]


def test_excessive_nesting_is_rejected() -> None:
    value: Any = 0
    for _ in range(59):
        value = [value]
    assert round_trip(value) == value
    for _ in range(5):
        value = [value]
    with pytest.raises(StateError, match="deep"):
        round_trip(value)


@pytest.mark.parametrize(
    "encoded",
    [
        [],
        ["nonsense", 1],
        [["l"]],
        ["d", 1],
        ["i", "abc"],
        ["T", 99],
        ["N", "O", [1], 0],
        ["dtype", "load"],
        ["dd", "eval"],
        ["s", ["l"]],
        ["x", "a", "b"],
    ],
)
def test_corrupt_encoding_raises_typed_error(encoded: Any) -> None:
    with pytest.raises((WireError, StateError)):
        decode(encoded, lambda number: [torch.zeros(8, dtype=torch.uint8)][number])


def test_tensor_subclass_is_accepted_only_when_its_elements_are_its_whole_state() -> None:
    class Tagged(torch.Tensor):
        pass

    tensor = torch.ones(2).as_subclass(Tagged)
    check_tensor(tensor, "weight")
    tensor.scale = 0.5
    with pytest.raises(StateError, match="only plain tensors"):
        check_tensor(tensor, "weight")


def test_quantized_dtype_is_restored_as_a_value() -> None:
    encoded = Encoder(lambda _tensor, _path: 0).encode(torch.qint8, "dtype")
    assert decode(encoded, torch.empty) is torch.qint8


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_nested_tensor_is_rejected() -> None:
    with pytest.raises(StateError, match="nested tensor"):
        check_tensor(torch.nested.nested_tensor([torch.ones(1), torch.ones(2)]), "ragged")


def test_wrapper_subclass_is_accepted_only_while_it_is_registered_as_safe() -> None:
    class Custom(Quantized):
        pass

    tensor = Custom(torch.ones(2), torch.ones(()), 7)
    encoder = Encoder(lambda inner, path: check_tensor(inner, path) or 0, flatten=True)
    with torch.serialization.safe_globals([Custom]):
        encoded = encoder.encode(tensor, "moment")
        assert type(decode(encoded, torch.ones)) is Custom
    with pytest.raises(StateError, match="Custom, which is not registered"):
        decode(encoded, torch.ones)
    with pytest.raises(StateError, match="only plain tensors"):
        encoder.encode(tensor, "moment")


def test_name_of_a_wrapper_subclass_is_never_imported() -> None:
    with pytest.raises(StateError, match="not registered"):
        decode(["w", "this.Tensor", ["t"]], torch.ones)
    assert "this" not in sys.modules
