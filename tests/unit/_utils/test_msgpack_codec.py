"""Tests for the msgpack codec: round trips, error messages for invalid input, and compression."""

from __future__ import annotations

import contextlib
import math
import random
import struct
import zlib

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit.events import AREAS, WorkerFailed, WorldChanged
from support.samples import SAMPLES

WORLD = next(sample for sample in SAMPLES if isinstance(sample, WorldChanged))

plain = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary(),
    lambda inner: (
        st.lists(inner) | st.dictionaries(st.text() | st.integers(-(2**63), 2**64 - 1), inner)
    ),
    max_leaves=20,
)


@given(plain)
def test_plain_values_round_trip(value: object) -> None:
    assert msgpack_codec.unpack(msgpack_codec.pack(value)) == value
    assert msgpack_codec.unpack(memoryview(msgpack_codec.pack(value))) == value


@given(st.floats())
@example(math.nan)
@example(-0.0)
@example(5e-324)
def test_floats_round_trip_bitwise(value: float) -> None:
    assert struct.pack("<d", msgpack_codec.unpack(msgpack_codec.pack(value))) == struct.pack(
        "<d", value
    )


@given(st.binary())
@example(b"")
@example(b"\xc1")
@example(b"\xdd\xff\xff\xff\xff")  # An array header that declares four billion elements.
@example(b"\xc6\xff\xff\xff\xff")
@example(b"\x91" * 5000)
@example(msgpack_codec.pack({"kind": "world.changed"}))
def test_arbitrary_bytes_decode_or_raise_wire_error(data: bytes) -> None:
    for union in AREAS.values():
        with contextlib.suppress(WireError):
            msgpack_codec.decode(data, union)


@pytest.mark.parametrize(
    ("change", "path"),
    [
        ({"generation": "3"}, r"Expected `int`, got `str` - at `\$\.generation`"),
        (
            {"members": [{"worker": "w"}]},
            r"missing required field `incarnation` - at `\$\.members\[0\]`",
        ),
        (
            {"evidence": [{"about": "w", "source": "gut feeling", "observer": "x"}]},
            r"\$\.evidence\[0\]\.source",
        ),
        ({"status": "great"}, r"\$\.status"),
        ({"removed": [1]}, r"\$\.removed\[0\]"),
        ({"members": None}, r"\$\.members"),
        ({"kind": "world.ended"}, r"Invalid value 'world\.ended' - at `\$\.kind`"),
        ({"kind": 5}, r"\$\.kind"),
    ],
)
def test_error_names_path_of_invalid_value(change: dict[str, object], path: str) -> None:
    data = msgpack_codec.pack({**msgpack_codec.unpack(msgpack_codec.encode(WORLD)), **change})
    with pytest.raises(WireError, match=path):
        msgpack_codec.decode(data, AREAS["world"])


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"", "not a msgpack message"),
        (b"\xc1", "not a msgpack message"),
        (msgpack_codec.encode(WORLD)[:-1], "not a msgpack message"),
        (msgpack_codec.encode(WORLD) + b"\x00", "not a msgpack message"),
        (msgpack_codec.pack([1]), "does not match its schema"),
        (msgpack_codec.pack(None), "does not match its schema"),
        (b"\xa1\xff", "does not match its schema"),  # Invalid UTF-8, which can occur in file names.
    ],
)
def test_malformed_message_is_rejected(data: bytes, text: str) -> None:
    with pytest.raises(WireError, match=text):
        msgpack_codec.decode(data, AREAS["world"])


def test_large_integers_and_control_characters_round_trip() -> None:
    event = WorkerFailed(
        worker="w", incarnation=2**63, error="\x00\n\t🧶", traceback="", samples=(0, 2**64 - 1)
    )
    assert msgpack_codec.decode(msgpack_codec.encode(event), AREAS["worker"]) == event


@pytest.mark.parametrize(
    ("text", "stored", "decoded"),
    [
        ("caf\udce9 ü", b"caf\xe9 \xc3\xbc", "caf\udce9 ü"),
        ("\udcff\ud83d", b"\xff\\ud83d", "\udcff\\ud83d"),  # Half of an emoji is not a byte.
    ],
)
def test_text_that_is_not_utf8_is_stored_as_its_bytes(text, stored, decoded) -> None:
    """Releases since 0.4.0 have stored these bytes in their event logs."""
    event = WorkerFailed(worker="w", incarnation=1, error=text, traceback="")
    data = msgpack_codec.encode(event)
    assert bytes([0xA0 + len(stored)]) + stored in data
    assert msgpack_codec.decode(data, AREAS["worker"]).error == decoded


def test_only_large_messages_are_compressed() -> None:
    members = tuple(
        msgspec.structs.replace(WORLD.members[0], worker=f"n{i}-0", pid=i) for i in range(1000)
    )
    large = msgpack_codec.encode(msgspec.structs.replace(WORLD, members=members))
    assert msgpack_codec.deflate(msgpack_codec.encode(WORLD)) == msgpack_codec.encode(WORLD)
    assert len(msgpack_codec.deflate(large)) < len(large) / 4
    assert msgpack_codec.inflate(msgpack_codec.deflate(large)) == large
    assert msgpack_codec.inflate(large) == large
    noise = msgpack_codec.pack(
        {"kind": random.Random(0).randbytes(msgpack_codec.MIN_DEFLATE_BYTES)}
    )
    assert msgpack_codec.deflate(noise) == noise


@given(st.binary())
@example(b"\x78")
@example(zlib.compress(b"a" * 9000)[:-1])
@example(zlib.compress(b"a" * 9000) + b"!")
def test_arbitrary_bytes_inflate_or_raise_wire_error(data: bytes) -> None:
    for tried in (data, b"\x78" + data, b"\x78\x01" + data):
        with contextlib.suppress(WireError):
            msgpack_codec.inflate(tried)


def test_decompressed_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(msgpack_codec, "MAX_INFLATED_BYTES", 10_000)
    assert len(msgpack_codec.inflate(zlib.compress(bytes(10_000)))) == 10_000
    with pytest.raises(WireError, match="more than 10000 bytes"):
        msgpack_codec.inflate(zlib.compress(bytes(10_001)))


@pytest.mark.parametrize("sample", SAMPLES)
def test_encoded_events_never_start_with_zlib_header(sample: object) -> None:
    assert msgpack_codec.encode(sample)[:1] != b"\x78"
