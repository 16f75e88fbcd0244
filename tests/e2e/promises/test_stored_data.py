"""What an earlier release has stored can be read, and its jobs resume as if undisturbed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import xxhash
from safetensors.numpy import load_file

from harness.sandbox import WITH_TORCH, WITHOUT_TORCH
from harness.stored_data import ARCHIVES, RELEASES, StoredJob, fields_of, unpacked
from harness.stored_fields import stored_fields
from support.framework_jobs import preloading, require

Rows = list[dict[str, Any]]

# `make test` resumes each kind of job once. The job of `up-secured` is a ring without a base.
RESUMED_BY_DEFAULT = {
    "0.4.0/lease",
    "0.4.0/state",
    "0.4.0/up-secured",
    "0.6.0/lightning",
    "0.6.0/ring-base",
    "0.6.0/trainer",
    "0.6.0/trainer-ring",
    "0.6.0/trainer-ring-stream",
}
# Stored names that are no longer read, and the last release that has written them.
REMOVED = {
    "job.remembered: world.node_faults.series": "0.5.0",
    "world.changed: node_faults.series": "0.5.0",
}

LEASES = [archive for archive in ARCHIVES if archive.endswith("/lease")]
COPIES = [archive for archive in ARCHIVES if archive.endswith("/trainer-copy")]
TRAININGS = [archive for archive in ARCHIVES if archive not in LEASES]


@pytest.fixture
def job(archive: str, tmp_path: Path) -> Iterator[StoredJob]:
    with unpacked(archive, tmp_path) as stored:
        yield stored


def resumed(archives: list[str]) -> list[Any]:
    return [
        pytest.param(archive, marks=() if archive in RESUMED_BY_DEFAULT else pytest.mark.slow)
        for archive in archives
    ]


def states(rows: Rows, step: int) -> set[tuple[str, str]]:
    """Return the digests of the weights and of the optimizer's state before a step."""
    return {(row["weights"], row["optimizer"]) for row in rows if row.get("step") == step}


def inputs(rows: Rows, first_step: int = 0) -> dict[int, set[str]]:
    """Return the samples, random numbers and learning rate of the micro-batches of each step."""
    by_step = defaultdict(set)
    for row in rows:
        if row.get("step", -1) >= first_step:
            by_step[row["step"]].add(str(row["inputs"]))
    return by_step


def final_weights(rows: Rows) -> list[float]:
    (weights,) = {tuple(row["final"]) for row in rows if "final" in row}
    return list(weights)


def test_archives_are_complete() -> None:
    assert set(ARCHIVES) >= RESUMED_BY_DEFAULT
    for release in RELEASES:
        cases = ("state", "ring", "ring-base", "trainer", "lightning", "lease", "up", "up-secured")
        assert set(ARCHIVES) >= {f"{release}/{case}" for case in cases}


@pytest.mark.parametrize("release", RELEASES)
def test_files_and_events_keep_their_stored_names(release: str) -> None:
    """A renamed field with a default would be read without an error, and lose its value."""
    current = stored_fields()
    missing, required = set(), set()
    for kind, fields in fields_of(release).items():
        if kind not in current:
            missing.add(kind)
            continue
        missing |= {f"{kind}: {path}" for path in fields if path not in current[kind]}
        for path, is_required in current[kind].items():
            parent = path.rpartition(".")[0]
            if is_required and not fields.get(path) and (not parent or parent in fields):
                required.add(f"{kind}: {path}")

    later = RELEASES[RELEASES.index(release) :]
    missing -= {name for name, last in REMOVED.items() if last in later}
    assert not missing, "keep the stored name with `msgspec.field(name=...)`"
    assert not required, "a new field needs a default"


@pytest.mark.parametrize("archive", TRAININGS)
def test_checkpoint_is_listed_verified_and_exported(job: StoredJob) -> None:
    listed = job.call("checkpoints", "ls", "--verify")
    assert [row["state"] for row in listed] == ["verified"] * len(job.manifests())
    for stored, read in job.manifests():
        assert (stored.pop("terms") or {}).items() <= (read["terms"] or {}).items()
        assert stored.items() <= read.items()

    file = job.sandbox.directory / "model.safetensors"
    job.call("checkpoints", "export", f"--to={file}")
    exported = b"".join(tensor.tobytes() for _, tensor in sorted(load_file(file).items()))
    ((weights, _),) = states(job.undisturbed, max(row["step"] for row in listed))
    assert xxhash.xxh3_64_hexdigest(exported) == weights


@pytest.mark.parametrize("archive", ARCHIVES)
def test_all_events_are_read(job: StoredJob) -> None:
    kinds = [event["kind"] for event in job.read_events()]
    assert "job.submitted" in kinds
    assert kinds == [event["kind"] for event in job.events]


@pytest.mark.parametrize("archive", COPIES)
def test_copy_and_history_are_read_on_another_machine(job: StoredJob) -> None:
    def files(name: str) -> dict[Path, bytes]:
        root = sandbox.directory / name
        paths = filter(Path.is_file, root.rglob("*"))
        return {path.relative_to(root): path.read_bytes() for path in paths}

    sandbox = job.sandbox
    step = max(row["step"] for row in job.call("checkpoints", "ls"))
    flag = f"--checkpoint-dir={sandbox.home / 'runs'}"
    sandbox.env["REKNIT_HOME"] = str(sandbox.directory / "other home")

    sandbox.call("download", "--job=job", flag, "--unfinished", "--to=again")
    assert any(path.name == "model.safetensors" for path in files("again"))
    assert files("again") == files("downloaded")
    assert job.call("status", flag)["checkpoint"]["step"] == step


@pytest.mark.parametrize("archive", resumed(TRAININGS))
def test_training_resumes_to_the_undisturbed_weights(archive: str, job: StoredJob) -> None:
    variables = WITH_TORCH
    for case, module in (("trainer", "transformers.trainer"), ("lightning", "lightning")):
        if case in archive:
            require(module.partition(".")[0])
            variables = preloading(module)
    step = max(row["step"] for row in job.call("checkpoints", "ls"))
    assert step > 0

    variables = variables | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    # The interrupted run of a ring admits only its own processor type and version of torch.
    records = job.resume(variables, new_run="--ring" in job.arguments)
    assert states(records, step) == states(job.undisturbed, step)
    assert inputs(records) == inputs(job.undisturbed, step)
    # Only the arithmetic after the resume can differ between processors.
    assert final_weights(records) == pytest.approx(final_weights(job.undisturbed), abs=1e-4)


@pytest.mark.parametrize("archive", resumed(LEASES))
def test_lease_keeps_its_results(job: StoredJob) -> None:
    (lease,) = job.call("shards", "ls")
    assert 0 < lease["done"] < lease["shards"]

    (record,) = job.resume(WITHOUT_TORCH)
    (undisturbed,) = job.undisturbed
    assert record["results"] == [
        [*squares, shard < lease["done"]]
        for shard, (*squares, _) in enumerate(undisturbed["results"])
    ]
