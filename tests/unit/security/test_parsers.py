"""Fuzz tests: no input may make a parser crash, hang or allocate unbounded memory."""

from __future__ import annotations

import contextlib
import json
import tracemalloc
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from reknit._utils.errors import WireError
from reknit._utils.msgpack_codec import pack, unpack
from support.parsers import PARSERS, SEEDS

EDGE_VALUES = [None, -1, 1 << 28, 1 << 62, float("inf"), "", "/etc/passwd", b"", [], {}]
DEEP = [
    b"[" * 5000,
    b"\x91" * 5000,
    b'{"x":' * 5000,
    b"\x81\xa1x" * 5000,
    b"a=" + b"[" * 5000,
    b"9" * 5000,
]
REGRESSIONS: list[tuple[str, bytes]] = [
    # This tensor would expose uninitialized memory.
    ("value", pack([["T", 0], [["float32", [1 << 20], b""]]])),
    ("value", pack([["l", ["T", 0], ["T", 0]], [["uint8", [1], b"a"]]])),
]
"""Regression inputs from earlier bugs that the other tests in this file do not generate."""


def each_part_replaced(value: object) -> Iterator[object]:
    yield from EDGE_VALUES
    if isinstance(value, list):
        for i, item in enumerate(value):
            yield from ([*value[:i], other, *value[i + 1 :]] for other in each_part_replaced(item))
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from ({**value, name: other} for other in each_part_replaced(item))


@pytest.mark.parametrize("name", PARSERS)
@pytest.mark.slow
def test_parser_handles_edge_values_and_deep_nesting(name: str) -> None:
    # Seeds must parse, except for parsers that need a live peer or a matching subject.
    assert name.startswith(("tls", "hello", "records", "event")) or all(
        map(PARSERS[name], SEEDS[name])
    )
    inputs = [*SEEDS[name], *DEEP]
    for seed in SEEDS[name]:
        with contextlib.suppress(WireError):
            inputs += map(pack, each_part_replaced(unpack(seed)))
        with contextlib.suppress(ValueError):
            inputs += (
                json.dumps(one, default=str).encode()
                for one in each_part_replaced(json.loads(seed))
            )
    tracemalloc.start()
    try:
        for data in inputs:
            PARSERS[name](data)
            assert tracemalloc.get_traced_memory()[1] < 32 << 20, data[:200]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", PARSERS)
@settings(
    max_examples=40,
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=list(HealthCheck),
)
@given(
    seed=st.integers(0, 99),
    edits=st.lists(
        st.tuples(st.integers(0, 4095), st.integers(0, 3), st.binary(max_size=3)), max_size=3
    ),
)
@pytest.mark.slow
def test_parser_handles_corrupted_bytes(
    name: str, seed: int, edits: list[tuple[int, int, bytes]]
) -> None:
    data = bytearray(SEEDS[name][seed % len(SEEDS[name])])
    for place, cut, new in edits:
        at = place % (len(data) + 1)
        data[at : at + cut] = new
    PARSERS[name](bytes(data))


@pytest.mark.parametrize(
    ("name", "data"), REGRESSIONS, ids=lambda value: value if isinstance(value, str) else ""
)
def test_regression_inputs_are_rejected(name: str, data: bytes) -> None:
    assert not PARSERS[name](data)
