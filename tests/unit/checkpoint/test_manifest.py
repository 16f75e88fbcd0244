"""Tests for selecting the latest verified checkpoint of a job and reporting the ones that are
skipped.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import msgspec
import pytest

from reknit._utils.errors import CheckpointError, UnsupportedFormat
from reknit.checkpoint.chunks import verify
from reknit.checkpoint.directory import delete, list_manifests, read_manifest, write_manifest
from reknit.checkpoint.lineage import RunSelection
from reknit.checkpoint.manifest import (
    FORMAT,
    MANIFEST,
    Manifest,
    StoredFile,
    decode_manifest,
    encode_manifest,
)
from support.checkpoints import JOB, Model, latest_verified, open_latest, save


def steps(found: tuple[Manifest | None, tuple[str, ...]]) -> int | None:
    return found[0].step if found[0] else None


def test_missing_checkpoints_mean_fresh_start(tmp_path: Path) -> None:
    assert latest_verified(tmp_path / "nowhere", JOB) == (None, ())
    assert open_latest(tmp_path, JOB) == (None, ())


def test_latest_checkpoint_is_found_and_restores_state(tmp_path: Path) -> None:
    for step in (10, 20, 30):
        save(tmp_path, step)
    assert steps(latest_verified(tmp_path, JOB)) == 30
    restored, skipped = open_latest(tmp_path, JOB)
    assert restored is not None
    assert skipped == ()
    model = Model(0)
    restored.load_into(model)
    assert model.encoded_step() == 30
    assert restored.manifest.chain == 7


def test_manifest_round_trips() -> None:
    stored = StoredFile(number=0, bytes=3, hash="ab", worker="w")
    index = StoredFile(number=-1, bytes=3, hash="ab", worker="w")
    manifest = Manifest(
        checkpoint="c",
        number=1,
        job=JOB,
        run="r",
        step=5,
        index=index,
        chunks=(stored,),
        chain=2**64 - 1,
    )
    assert decode_manifest(encode_manifest(manifest)) == manifest


# --- Corruption ---


def flip(path: Path) -> str:
    file = min(path.glob("chunk-00002-*"))
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)
    return file.name


def truncate(path: Path) -> str:
    file = min(path.glob("chunk-00000-*"))
    file.write_bytes(file.read_bytes()[:-1])
    return file.name


def empty(path: Path) -> str:
    file = min(path.glob("index-*"))
    file.write_bytes(b"")
    return file.name


def swap(path: Path) -> str:
    first, second = sorted(path.glob("chunk-*"))[:2]
    spare = path / "spare"
    first.rename(spare)
    second.rename(first)
    spare.rename(second)
    return first.name


def lengthen(path: Path) -> str:
    file = min(path.glob("chunk-00001-*"))
    file.write_bytes(file.read_bytes() + b"\0")
    return file.name


def remove(path: Path) -> str:
    file = min(path.glob("chunk-00001-*"))
    file.unlink()
    return file.name


def tear_manifest(path: Path) -> str:
    file = path / MANIFEST
    file.write_bytes(file.read_bytes()[:100])
    return path.name


def empty_manifest(path: Path) -> str:
    (path / MANIFEST).write_bytes(b"")
    return path.name


def change_number(path: Path) -> str:
    file = path / MANIFEST
    file.write_bytes(file.read_bytes().replace(b'"chain":7', b'"chain":6'))
    return path.name


DAMAGE = [
    flip,
    truncate,
    empty,
    swap,
    lengthen,
    remove,
    tear_manifest,
    empty_manifest,
    change_number,
]


# https://github.com/llnl/scr/issues/174: a job kept restarting from a corrupt checkpoint.
@pytest.mark.parametrize("damage", DAMAGE)
def test_corrupt_latest_checkpoint_falls_back_to_previous(tmp_path: Path, damage) -> None:  # type: ignore[no-untyped-def]
    save(tmp_path, 10)
    save(tmp_path, 20)
    bad = damage(save(tmp_path, 30))
    for find in (latest_verified, open_latest):
        found, skipped = find(tmp_path, JOB)
        assert found is not None
        manifest = found if isinstance(found, Manifest) else found.manifest
        assert manifest.step == 20
        assert len(skipped) == 1
        assert bad in skipped[0]
        assert "step-00000030" in skipped[0]


@pytest.mark.parametrize("damage", DAMAGE)
def test_error_is_raised_when_all_checkpoints_are_corrupt(tmp_path: Path, damage) -> None:  # type: ignore[no-untyped-def]
    bad = [damage(save(tmp_path, step)) for step in (10, 20)]
    for find in (latest_verified, open_latest):
        with pytest.raises(CheckpointError) as caught:
            find(tmp_path, JOB)
        assert all(name in str(caught.value) for name in bad)
        assert caught.value.hint


def test_any_bit_flip_in_manifest_is_detected(tmp_path: Path) -> None:
    good = (save(tmp_path, 10) / MANIFEST).read_bytes()
    whole = decode_manifest(good)
    for at in range(len(good)):
        data = bytearray(good)
        data[at] ^= 4
        try:
            # Only a change to trailing whitespace can go undetected.
            assert decode_manifest(bytes(data)) == whole
        except CheckpointError:
            continue


def test_checkpoint_without_manifest_is_ignored(tmp_path: Path) -> None:
    save(tmp_path, 10)
    (save(tmp_path, 20) / MANIFEST).unlink()
    assert steps(latest_verified(tmp_path, JOB)) == 10
    shutil.rmtree(tmp_path / JOB / "step-00000010-run-a-10")
    assert latest_verified(tmp_path, JOB) == (None, ())


# --- Other jobs and runs ---


def test_foreign_directories_are_ignored(tmp_path: Path) -> None:
    own = save(tmp_path, 40)
    (tmp_path / JOB / "ckpt-9999").mkdir()
    (tmp_path / JOB / "ckpt-9999" / MANIFEST).write_text("{}")
    other = tmp_path / JOB / "step-00009999-x"
    shutil.copytree(own, other)
    manifest = msgspec.structs.replace(
        read_manifest(own), job="another", checkpoint="x", step=9999, number=99
    )
    write_manifest(other, manifest)
    found, skipped = latest_verified(tmp_path, JOB)
    assert found is not None
    assert found.step == 40
    assert skipped == ()
    assert [item.is_excluded for item in list_manifests(tmp_path, JOB)] == [True, False]


def test_renamed_copy_of_checkpoint_is_skipped(tmp_path: Path) -> None:
    shutil.copytree(save(tmp_path, 40), tmp_path / JOB / "step-00009999-y")
    found, skipped = latest_verified(tmp_path, JOB)
    assert found is not None
    assert found.step == 40
    assert skipped[0].startswith("step-00009999-y: its manifest belongs to")


def test_latest_is_determined_by_commit_number_not_step(tmp_path: Path) -> None:
    save(tmp_path, 40)
    save(tmp_path, 60)
    save(tmp_path, 50, parent="run-a-40")  # The run rolled back to step 40, so step 60 is obsolete.
    assert steps(latest_verified(tmp_path, JOB)) == 50


def test_run_argument_restricts_search_to_that_run(tmp_path: Path) -> None:
    save(tmp_path, 100, run="old")
    assert steps(latest_verified(tmp_path, JOB, RunSelection("new"))) is None
    assert steps(latest_verified(tmp_path, JOB, RunSelection("old"))) == 100
    assert steps(latest_verified(tmp_path, JOB)) == 100
    save(tmp_path, 10, run="new")
    assert steps(latest_verified(tmp_path, JOB, RunSelection("new"))) == 10
    assert steps(latest_verified(tmp_path, JOB)) == 10
    assert steps(latest_verified(tmp_path, JOB, RunSelection("old"))) == 100


def test_corrupt_lineage_does_not_fall_back_to_other_lineage(tmp_path: Path) -> None:
    save(tmp_path, 100, run="old")
    flip(save(tmp_path, 10, run="new"))
    with pytest.raises(CheckpointError, match="step-00000010") as caught:
        latest_verified(tmp_path, JOB)
    assert "--resume RUN" in caught.value.hint
    for find in (latest_verified, open_latest):
        with pytest.raises(CheckpointError):
            find(tmp_path, JOB, RunSelection("next", resume_from="new"))
    assert steps(latest_verified(tmp_path, JOB, RunSelection("next", resume_from="old"))) == 100
    # The lineage includes the run's own checkpoints, and the fallback stays within the lineage.
    flip(save(tmp_path, 110, run="next", parent="old-100"))
    found, skipped = latest_verified(tmp_path, JOB, RunSelection("next", resume_from="old"))
    assert found is not None
    assert (found.run, found.step) == ("old", 100)
    assert len(skipped) == 1


def test_corrupt_manifest_of_other_run_does_not_block_fresh_run(tmp_path: Path) -> None:
    tear_manifest(save(tmp_path, 100, run="old"))
    assert latest_verified(tmp_path, JOB, RunSelection("new")) == (None, ())
    with pytest.raises(CheckpointError):
        latest_verified(tmp_path, JOB, RunSelection("old"))
    with pytest.raises(CheckpointError):
        latest_verified(tmp_path, JOB)


def test_invalid_manifest_contents_are_rejected(tmp_path: Path) -> None:
    path = save(tmp_path, 10)
    manifest = read_manifest(path)
    bad = StoredFile(number=0, bytes=1, hash="", worker="w/../../etc/passwd")
    with pytest.raises(CheckpointError, match="not a valid checkpoint file name"):
        decode_manifest(encode_manifest(msgspec.structs.replace(manifest, chunks=(bad,))))
    with pytest.raises(CheckpointError, match="each chunk exactly once"):
        decode_manifest(
            encode_manifest(msgspec.structs.replace(manifest, chunks=manifest.chunks[1:]))
        )


@pytest.mark.parametrize(
    ("number", "hint"),
    [(1, "reknit 0.3.0"), (2, "46a50850b"), (3, "07a0274f4"), (FORMAT + 1, "upgrade")],
)
def test_checkpoint_of_another_format_is_neither_skipped_nor_deleted(
    tmp_path: Path, number: int, hint: str
) -> None:
    save(tmp_path, 10)
    path = save(tmp_path, 20)
    write_manifest(
        path, msgspec.structs.replace(read_manifest(path), format=number, chunks="another schema")
    )
    files = set(path.iterdir())
    for operation in (lambda: open_latest(tmp_path, JOB), lambda: delete(path)):
        with pytest.raises(UnsupportedFormat, match=f"{path.name}.*format {number}") as raised:
            operation()
        assert hint in raised.value.hint
    assert set(path.iterdir()) == files


def test_written_checkpoint_verifies_and_manifest_is_json(tmp_path: Path) -> None:
    path = save(tmp_path, 10)
    assert verify(path) == read_manifest(path)
    assert json.loads((path / MANIFEST).read_text())["manifest"]["step"] == 10
