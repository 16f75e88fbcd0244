"""Tests for the index that a reader derives from the parts of restart mode."""

from __future__ import annotations

from pathlib import Path

import pytest
import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError
from reknit.checkpoint.chunks import file_size, write_chunk
from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.manifest import (
    INDEX_NUMBER,
    Manifest,
    StoredFile,
    chunk_file,
    write_manifest,
)
from reknit.checkpoint.part_layout import Slice, StoredPart
from reknit.checkpoint.restore import read_checkpoint

SHARED = bytes(range(128))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A checkpoint of two ranks, each of which stores half of a replicated tensor and one shard of
    another.
    """
    path = tmp_path / "step-00000001-c"
    path.mkdir()
    parts = []
    chunks = []
    for rank in range(2):
        shared = StoredTensor("shared", "uint8", (128,), "cpu", 128, segment=9)
        shard = StoredTensor(
            "w",
            "uint8",
            (64,),
            "cpu",
            64,
            segment=rank,
            global_offset=(64 * rank,),
            sharded_like="w",
        )
        encoded = msgpack_codec.encode(Description(tensors=(shared, shard), items={}))
        data = (SHARED[64 * rank :][:64] + bytes([rank] * 64) + encoded).ljust(1024)
        part = StoredPart(
            slices=(Slice(9, 64 * rank, 64, 0), Slice(rank, 0, len(data) - 64, 64)),
            description_offset=128,
            description_size=len(encoded),
            description_digest=xxhash.xxh3_64_intdigest(encoded),
            size=len(data),
        )
        parts.append(part)
        digest = write_chunk(
            path / chunk_file(rank, "w"), memoryview(data), [], lambda _size: None, direct=False
        )
        chunks.append(StoredFile(rank, file_size(len(data)), digest, "w"))
    headers = msgpack_codec.encode(parts)
    index = StoredFile(INDEX_NUMBER, len(headers), xxhash.xxh3_128_hexdigest(headers), "w")
    (path / index.file).write_bytes(headers)
    write_manifest(path, Manifest("c", 1, "job", "run", 1, index, tuple(chunks), has_parts=True))
    return path


def test_index_has_all_shards_and_joins_a_split_tensor(path: Path) -> None:
    restored = read_checkpoint(path)
    found = [
        (entry.path, bytes(restored.memory[entry.offset :][: entry.size]))
        for entry in restored.layout.entries
    ]
    assert found == [("w", bytes(64)), ("w", bytes([1] * 64)), ("shared", SHARED)]


def test_damaged_description_is_reported_with_its_file(path: Path) -> None:
    file = path / chunk_file(1, "w")
    file.write_bytes(file.read_bytes().replace(b"shared", b"shored"))
    with pytest.raises(CheckpointError, match=f"{file.name} is damaged"):
        read_checkpoint(path, lambda _layout: [])
