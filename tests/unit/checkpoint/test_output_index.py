"""The index of a copy of `output_dir`, and its limit of checkpoints."""

from __future__ import annotations

import pytest

from reknit.checkpoint.outputs.index import OutputIndex, Retention, StoredOutput, writer_name

WRITER = writer_name(1, "r", 1)


@pytest.mark.parametrize(
    ("retention", "surplus"),
    [
        (Retention(16), set()),
        (Retention(16, limit=2), {4, 8}),
        (Retention(16, limit=2, best=4), {8, 12}),
        (Retention(16, limit=2, best=2), {4, 8, 12}),  # Another node has the best one.
        (Retention(16, limit=1, best=4), {8, 12}),
        (Retention(16, limit=1, best=4, has_ended=True), {8, 12, 16}),
        (Retention(8, limit=1), {4}),
        (Retention(8, limit=1, has_ended=True), {4, 12, 16}),
    ],
)
def test_limit_keeps_what_the_trainer_keeps(retention: Retention, surplus: set[int]) -> None:
    paths = ["model.bin", "checkpoint-5", *(f"checkpoint-{step}/a" for step in (4, 8, 12, 16))]
    assert retention.surplus(paths) == surplus


@pytest.mark.parametrize(
    ("path", "key"),
    [("../a", f"{WRITER}.0.1"), ("/a", f"{WRITER}.0.1"), ("a", f"../{WRITER}.0.1")],
)
def test_index_cannot_lead_out_of_its_directories(path: str, key: str) -> None:
    with pytest.raises(ValueError, match="is not"):
        OutputIndex(
            run="r", writer=WRITER, directories={"out": {path: StoredOutput(key, 1, 1, "")}}
        )
