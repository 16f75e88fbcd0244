"""Which checkpoints of a sharded model can be exported to DCP."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from reknit._utils.errors import UsageError
from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.formats import export
from reknit.checkpoint.part_layout import Slice
from reknit.config.child_process_env import Endpoint, RunContext
from reknit.worker.process import agent_channel
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots.contents import WrittenPart, append_metadata
from reknit.worker.state.snapshots.parts import Part


def written_part(rank: int, parameters: tuple[int, ...]) -> WrittenPart:
    """Return a part with a shard, and with a plain tensor that differs between the ranks."""
    sharding = {"global_shape": (128,), "global_offset": (64 * rank,), "sharded_like": "shard"}
    shard = StoredTensor("shard", "uint8", (64,), "cpu", 64, segment=rank, **sharding)
    plain = StoredTensor("plain", "uint8", (64,), "cpu", 64, checksum=rank, segment=rank, offset=64)
    description = Description(tensors=(shard, plain), items={}, parameters=parameters)
    header = Part(step=1, rank=rank, world_size=2, snapshot=(1, 1), replicated_digest=rank)
    part, metadata = append_metadata(header, [Slice(rank, 0, 128, 0)], description)
    return WrittenPart(
        part, description, np.frombuffer((bytes(128) + metadata).ljust(part.size), np.uint8).copy()
    )


@pytest.mark.parametrize(("parameters", "is_complete"), [((0,), True), ((0, 1), False)])
def test_only_optimizer_state_may_differ_between_ranks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, parameters: tuple[int, ...], is_complete: bool
) -> None:
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")
    context = RunContext(
        endpoint=Endpoint(url=""), job="j", run="r", node="n", checkpoint_dir=str(tmp_path)
    )
    receiver, agent = agent_channel.pair()
    with receiver, agent:
        checkpoints = Checkpoints(Group(), agent, context)
        checkpoints.start([written_part(rank, parameters) for rank in range(2)])
        assert checkpoints.commit_and_wait()
    restored = export.read(tmp_path / "j" / checkpoints.newest_directory, export.ALL)
    if is_complete:
        assert export.export(restored, tmp_path / "dcp", "dcp", export.ALL).path.is_dir()
    else:
        with pytest.raises(UsageError, match="differ between ranks"):
            export.export(restored, tmp_path / "dcp", "dcp", export.ALL)
