"""Tests for `reknit checkpoints show` with a checkpoint of restart mode."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import xxhash
from typer.testing import CliRunner

from reknit._utils import msgpack_codec
from reknit.checkpoint.chunks import file_size, write_chunk
from reknit.checkpoint.description import Description, ShardGrid, Slice, StoredPart, StoredTensor
from reknit.checkpoint.directory import write_manifest
from reknit.checkpoint.manifest import INDEX_NUMBER, Manifest, StoredFile, chunk_file
from reknit.cli.app import application

SHARD = 64  # Bytes and elements in each shard.


def write_part(path: Path, rank: int) -> tuple[StoredPart, StoredFile]:
    """Write a rank's shards of one parameter and of its gradient."""
    tensors = tuple(
        StoredTensor(
            name,
            "uint8",
            (SHARD,),
            "cpu",
            SHARD,
            segment=rank,
            offset=SHARD * number,
            global_offset=(SHARD * rank,),
            sharded_like="model.weight",
        )
        for number, name in enumerate(("model.weight", "model.grad.weight"))
    )
    description = msgpack_codec.encode(
        Description(tensors=tensors, items={}, grids={"model.weight": ShardGrid(((0, 2),), (0, 1))})
    )
    data = (bytes(2 * SHARD) + description).ljust(1024)
    part = StoredPart(
        slices=(Slice(rank, 0, len(data), 0),),
        description_offset=2 * SHARD,
        description_size=len(description),
        description_digest=xxhash.xxh3_64_intdigest(description),
        size=len(data),
    )
    digest = write_chunk(
        path / chunk_file(rank, "w"), memoryview(data), [], lambda _size: None, direct=False
    )
    return part, StoredFile(rank, file_size(len(data)), digest, "w")


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    path = tmp_path / "job" / "step-00000001-c"
    path.mkdir(parents=True)
    parts, chunks = zip(write_part(path, 0), write_part(path, 1), strict=True)
    headers = msgpack_codec.encode(parts)
    index = StoredFile(INDEX_NUMBER, len(headers), xxhash.xxh3_128_hexdigest(headers), "w")
    (path / index.file).write_bytes(headers)
    write_manifest(path, Manifest("c", 1, "job", "run", 1, index, chunks))
    return path


def show(checkpoint: Path, *flags: str) -> str:
    command = ["checkpoints", "show", str(checkpoint), *flags]
    result = CliRunner().invoke(application("checkpoints"), command, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def test_show_counts_a_sharded_tensor_once_and_gradients_separately(checkpoint: Path) -> None:
    rows = json.loads(show(checkpoint, "--json"))["objects"]
    counts = {row["object"]: (row["tensors"], row["elements"]) for row in rows}
    assert counts == {"model": (1, 2 * SHARD), "model.grad": (1, 2 * SHARD)}


def test_show_omits_the_epoch_that_restart_mode_does_not_record(checkpoint: Path) -> None:
    assert "1 step completed" in show(checkpoint).splitlines()


def test_json_uses_the_stored_name_of_the_term(checkpoint: Path) -> None:
    document = json.loads(show(checkpoint, "--json"))
    assert "term" in document
    assert "ownership_term" not in document
