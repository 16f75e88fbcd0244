"""A job does not change the files behind a user's symbolic link."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit._utils.atomic_file import DurableFile, temporary_path
from reknit.checkpoint.directory import read_step_record, write_step_record
from reknit.checkpoint.local_cache import prune_cache
from reknit.checkpoint.manifest import MANIFEST, chunk_file
from reknit.services.checkpoint.app import clean_up_checkpoints
from support.checkpoints import JOB, RUN, catalog_after, save


def archive(checkpoint: Path, destination: Path) -> Path:
    """Move a checkpoint, and return the link that takes its place."""
    checkpoint.symlink_to(checkpoint.rename(destination / checkpoint.name))
    return checkpoint


def test_cleanup_spares_links_in_a_linked_checkpoint_dir(tmp_path: Path) -> None:
    (tmp_path / "scratch").mkdir()
    root = tmp_path / "checkpoints"
    root.symlink_to("scratch")
    own, expired, uncommitted, latest = (save(root, step) for step in (1, 2, 3, 4))
    (uncommitted / MANIFEST).unlink()
    (latest / chunk_file(0, "other")).touch()
    links = [archive(path, tmp_path) for path in (expired, uncommitted, latest)]
    before = [set(link.iterdir()) for link in links]

    deleted = clean_up_checkpoints(root, JOB, RUN, keep=1, catalog=catalog_after(f"{RUN}-4", 4))
    assert [set(link.iterdir()) for link in links] == before
    assert list(deleted) == [f"{RUN}-1"]
    assert not own.exists()


def test_step_record_is_not_replaced_through_a_link(tmp_path: Path) -> None:
    checkpoint = save(tmp_path, 1)
    write_step_record(checkpoint, b"first experiment")
    write_step_record(archive(checkpoint, tmp_path), b"branch")
    assert read_step_record(checkpoint) == b"first experiment"


def test_cache_is_not_pruned_through_a_link(tmp_path: Path) -> None:
    link = archive(save(tmp_path, 1), tmp_path)
    prune_cache(link.parent, keep=0)
    assert (link / MANIFEST).exists()


def test_temporary_file_is_not_written_through_a_link(tmp_path: Path) -> None:
    thesis, model = tmp_path / "thesis.tex", tmp_path / "model.pt"
    thesis.write_text("precious")
    temporary_path(model).symlink_to(thesis)
    with pytest.raises(OSError, match="symbolic links"):
        DurableFile(model)
    assert thesis.read_text() == "precious"
