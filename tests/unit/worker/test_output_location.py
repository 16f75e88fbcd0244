"""Whether nodes share a Trainer's `output_dir`."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from reknit.config.child_process_env import Endpoint, RunContext

pytest.importorskip("transformers")
from reknit.worker.integrations.transformers.output_location import OutputLocation, needs_copy

DISK = OutputLocation(node="a", path="out", is_on_disk=True, device="machine 1", inode="7")
NFS = replace(DISK, is_on_disk=False)


@pytest.mark.parametrize(
    ("main", "other", "differs"),
    [
        (DISK, DISK, False),
        (DISK, replace(DISK, device="machine 2"), True),  # Machines from the same image.
        (DISK, replace(DISK, device="", inode=""), True),
        (DISK, replace(NFS, device="machine 2"), False),  # The main process is on the server.
        (NFS, replace(NFS, device="machine 2", inode=""), False),
        (NFS, replace(DISK, device="machine 2", inode="8"), True),  # A missing mount.
    ],
)
def test_locations_are_compared(main: OutputLocation, other: OutputLocation, differs: bool) -> None:
    assert main.differs_from(replace(other, node="b")) == differs


@pytest.mark.parametrize(
    ("main", "host", "checkpoint_dir", "expected"),
    [
        (DISK, "10.0.0.1", "s3://bucket/runs", True),
        (NFS, "127.0.0.2", "s3://bucket/runs", True),
        (NFS, "10.0.0.1", "/dev/shm", False),
        (DISK, "10.0.0.1", "/dev/shm", True),  # This machine may export only that disk.
        (OutputLocation.of("/dev/shm", "a"), "10.0.0.1", "/dev/shm", False),
        (DISK, "127.0.0.2", "/dev/shm", False),
        (DISK, "127.0.0.2", "/proc", True),  # Like NFS, this is not a known disk.
    ],
)
def test_first_node_judges_its_directory_while_it_is_alone(
    main: OutputLocation, host: str, checkpoint_dir: str, expected: bool
) -> None:
    context = RunContext(
        endpoint=Endpoint(url=""),
        job="j",
        run="r",
        node="a",
        host=host,
        max_nodes=2,
        checkpoint_dir=checkpoint_dir,
    )
    assert needs_copy(main, context) == expected


def test_other_node_finds_the_same_directory(tmp_path: Path) -> None:
    directory = tmp_path / "not UTF-8 \udcff"
    directory.mkdir()
    assert not OutputLocation.of(str(directory), "a").is_missing_on("b")
