"""Tests for reading whole tensors from the parts of restart mode."""

from __future__ import annotations

from pathlib import Path

import pytest
import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError
from reknit.checkpoint.chunks import file_size, write_chunk
from reknit.checkpoint.description import Description, ShardGrid, Slice, StoredPart, StoredTensor
from reknit.checkpoint.directory import write_manifest
from reknit.checkpoint.manifest import INDEX_NUMBER, Manifest, StoredFile, chunk_file
from reknit.checkpoint.reader import CheckpointReader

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
            global_shape=(128,),
            global_offset=(64 * rank,),
            sharded_like="w",
        )
        encoded = msgpack_codec.encode(
            Description(
                tensors=(shared, shard), items={}, grids={"w": ShardGrid(((0, 2),), (0, 1))}
            )
        )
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
    write_manifest(path, Manifest("c", 1, "job", "run", 1, index, tuple(chunks)))
    return path


def test_reader_joins_shards_and_slices(path: Path) -> None:
    for rank in range(2):
        arrays = CheckpointReader(path, rank).read([0, 1])
        assert [array.tobytes() for array in arrays.values()] == [
            SHARED,
            bytes([0] * 64 + [1] * 64),
        ]


def test_damaged_description_is_reported_with_its_file(path: Path) -> None:
    file = path / chunk_file(1, "w")
    file.write_bytes(file.read_bytes().replace(b"shared", b"shored"))
    with pytest.raises(CheckpointError, match=f"{file.name} is damaged"):
        CheckpointReader(path)
