"""Tests for choosing which checkpoint lineage to resume, including ambiguous cases."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from reknit._utils.errors import CheckpointError, UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import list_manifests, write_manifest
from reknit.checkpoint.lineage import (
    Listed,
    Resume,
    RunSelection,
    ancestry,
    candidates,
    group_lineages,
    select_lineage,
)
from reknit.checkpoint.lookup import find, find_listed, read_latest
from reknit.checkpoint.manifest import Manifest, StoredFile
from reknit.events import JobSubmitted
from reknit.job.run.terms import RunRecord
from reknit.launcher.starting_point import check_previous_directory, choose_starting_point
from reknit.launcher.summary import describe_stored
from reknit.services.checkpoint.app import clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog

INDEX = StoredFile(number=-1, bytes=0, hash="", worker="w")
CHUNKS = (StoredFile(number=0, bytes=0, hash="", worker="w"),)


def saved(*rows: tuple[str, int, str]) -> list[Manifest]:
    """Build manifests from (run, step, parent) tuples in commit order.

    An epoch has ten steps, and checkpoint IDs have the form `<run>-<step>`.
    """
    return [
        Manifest(
            checkpoint=f"{run}-{step}",
            number=number,
            job="j",
            run=run,
            step=step,
            epoch=step // 10,
            parent=parent,
            index=INDEX,
            chunks=CHUNKS,
        )
        for number, (run, step, parent) in enumerate(rows, 1)
    ]


def listed(manifests: list[Manifest]) -> list[Listed]:
    return [Listed(Path(m.directory), m) for m in sorted(manifests, key=lambda m: -m.number)]


ONE_LINEAGE = saved(("a", 10, ""), ("a", 20, "a-10"), ("b", 30, "a-20"), ("c", 40, "b-30"))
SHORT_AFTER_LONG = saved(("a", 10, ""), ("a", 100, "a-10"), ("b", 5, ""))
LONG_AFTER_SHORT = saved(("a", 10, ""), ("b", 5, ""), ("b", 50, "b-5"))


def test_resumed_runs_form_one_lineage() -> None:
    assert ancestry(ONE_LINEAGE, "c") == {"a", "b", "c"}
    assert [line.run for line in group_lineages(ONE_LINEAGE)] == ["c"]
    assert [line.run for line in group_lineages(SHORT_AFTER_LONG)] == ["b", "a"]


def test_ancestry_includes_run_of_deleted_parent() -> None:
    assert ancestry(ONE_LINEAGE[3:], "c") == {"b", "c"}


def test_single_lineage_is_chosen_by_default() -> None:
    line = select_lineage("j", ONE_LINEAGE, "")
    assert line is not None
    assert str(line) == "run c at step 40"
    assert select_lineage("j", [], "") is None


def test_latest_lineage_is_chosen_when_it_has_most_steps() -> None:
    line = select_lineage("j", LONG_AFTER_SHORT, "")
    assert line is not None
    assert (line.run, line.latest.step) == ("b", 50)


def test_choice_is_ambiguous_when_older_lineage_has_more_steps() -> None:
    with pytest.raises(UsageError, match="is ambiguous") as caught:
        select_lineage("j", SHORT_AFTER_LONG, "")
    assert caught.value.hint == (
        "select a run with --resume RUN: run b at step 5; run a at step 100"
    )
    for run, step in (("a", 100), ("b", 5)):
        line = select_lineage("j", SHORT_AFTER_LONG, run)
        assert line is not None
        assert (line.run, line.latest.step) == (run, step)


def test_run_without_checkpoint_is_rejected() -> None:
    with pytest.raises(UsageError, match="no checkpoint of run 'x'") as caught:
        select_lineage("j", SHORT_AFTER_LONG, "x")
    assert "run a at step 100" in caught.value.hint


def steps(found: list[Listed]) -> list[tuple[str, int]]:
    return [(item.manifest.run, item.manifest.step) for item in found if item.manifest is not None]


def test_fallback_candidates_stay_within_lineage() -> None:
    # Run c resumes from run a, which the user selected even though run b is more recent.
    manifests = saved(("a", 10, ""), ("a", 20, "a-10"), ("b", 5, ""), ("c", 30, "a-20"))
    assert steps(candidates(listed(manifests), RunSelection("c", resume_from="a"))) == [
        ("c", 30),
        ("a", 20),
        ("a", 10),
    ]
    assert steps(candidates(listed(manifests[:3]), RunSelection("c", resume_from="a"))) == [
        ("a", 20),
        ("a", 10),
    ]
    assert steps(
        candidates(listed(manifests[:3]), RunSelection("c", resume_from=Resume.LATEST))
    ) == [("b", 5)]
    assert steps(candidates(listed(manifests), RunSelection("b"))) == [("b", 5)]


def test_own_checkpoints_precede_later_ones_of_the_resumed_run() -> None:
    """Run a keeps training after b has resumed from it, and c resumes from b."""
    entries = listed(saved(("a", 10, ""), ("b", 20, "a-10"), ("a", 90, "a-10")))
    assert steps(candidates(entries, RunSelection("b", resume_from="a")))[0] == ("b", 20)
    assert steps(candidates(entries, RunSelection("c", resume_from="b")))[0] == ("b", 20)
    assert steps(candidates(entries, RunSelection("a"))) == [("a", 90), ("a", 10)]


def test_resumed_run_fails_when_its_checkpoints_were_deleted(tmp_path: Path) -> None:
    where = place(tmp_path, saved(("b", 20, "a-10")))
    with pytest.raises(CheckpointError):
        read_latest(where, "j", str, RunSelection("c", resume_from="a"))
    with pytest.raises(CheckpointError, match="failed to resume run a"):
        read_latest(where, "j", str, RunSelection(resume_from="a"))
    assert read_latest(where, "j", str, RunSelection("c")) == (None, ())


def test_unreadable_checkpoint_is_candidate_when_it_may_be_latest() -> None:
    torn = Listed(Path("step-00000007-x-7"), None, "torn")
    found = [*listed(SHORT_AFTER_LONG), torn]
    assert torn in candidates(found, RunSelection("new", resume_from=Resume.LATEST))
    assert torn not in candidates(found, RunSelection("new", resume_from="a"))
    assert torn not in candidates(found, RunSelection("new"))
    assert torn in candidates(found, RunSelection("x"))


def place(root: Path, manifests: list[Manifest]) -> str:
    for manifest in manifests:
        directory = root / "j" / manifest.directory
        directory.mkdir(parents=True)
        write_manifest(directory, manifest)
    return str(root)


def test_submission_records_resumed_run(tmp_path: Path) -> None:
    where = place(tmp_path, ONE_LINEAGE)
    spec = JobSubmitted(run="new", script="s.py", checkpoint_dir=where, resume=True)
    settled, message = choose_starting_point(spec, "j")
    assert settled.resume_run == "c"
    assert message == "resuming from run c at step 40, checkpoint c-40"
    fresh, message = choose_starting_point(
        JobSubmitted(run="new", script="s.py", checkpoint_dir=where), "j"
    )
    assert not fresh.resume_run
    assert (
        message
        == "starting at step 0; add --resume latest to resume from the checkpoint at step 40"
    )


def test_incomplete_run_is_resumed_automatically_when_it_has_checkpoint(tmp_path: Path) -> None:
    where = place(tmp_path, SHORT_AFTER_LONG)
    spec = JobSubmitted(run="new", script="s.py", checkpoint_dir=where)
    settled, message = choose_starting_point(
        spec, "j", RunRecord(run="a", script="s.py"), automatic=True
    )
    assert (settled.resume, settled.resume_run) == (True, "a"), (
        "the run's own lineage must be used, even if another is more recent"
    )
    assert message.startswith("the previous run did not complete; resuming from run a at step 100")
    assert message.endswith("--resume never to start at step 0")
    unsaved = RunRecord(run="x", script="s.py", resume_run="a", first_run="first")
    settled = choose_starting_point(spec, "j", unsaved, automatic=True)[0]
    assert (settled.resume_run, settled.first_run) == ("a", "first")
    assert (
        choose_starting_point(spec, "j", RunRecord(run="x", script="s.py"), automatic=True)[0]
        == spec
    )


def test_resume_fails_when_all_checkpoints_of_the_unfinished_run_are_damaged(
    tmp_path: Path,
) -> None:
    torn = tmp_path / "j/step-00000050-d-50"
    torn.mkdir(parents=True)
    (torn / "manifest.json").write_text("{")
    spec = JobSubmitted(run="new", script="s.py", checkpoint_dir=str(tmp_path))
    with pytest.raises(CheckpointError, match=r"failed to resume run d: .*step-00000050-d-50"):
        choose_starting_point(spec, "j", RunRecord(run="d", script="s.py"), automatic=True)


def test_copy_of_another_job_is_resumed_only_on_request(tmp_path: Path) -> None:
    where = place(tmp_path, [replace(manifest, job="other") for manifest in ONE_LINEAGE])
    spec = JobSubmitted(run="new", script="s.py", checkpoint_dir=where)
    with pytest.raises(UsageError, match="checkpoints of job 'other', the latest at step 40"):
        choose_starting_point(spec, "j", automatic=True)
    assert choose_starting_point(replace(spec, resume=True), "j")[0].resume_run == "c"


def test_adopted_copies_stay_usable_and_never_expire(tmp_path: Path) -> None:
    *copies, own = ONE_LINEAGE
    place(tmp_path, [*(replace(manifest, job="other") for manifest in copies), own])
    for path in tmp_path.glob("j/*"):
        for stored in own.files:
            (path / stored.file).touch()
    clean_up_checkpoints(tmp_path, "j", "c", keep=1, catalog=Catalog())
    assert len(candidates(list_manifests(tmp_path, "j"))) == len(ONE_LINEAGE)


def test_unfinished_run_in_another_directory_is_named(tmp_path: Path) -> None:
    old = JobSubmitted(run="c", script="s.py", checkpoint_dir=str(tmp_path))
    new = replace(old, run="new", checkpoint_dir="/typo")
    assert "unfinished run c" in check_previous_directory(new, "j", old, automatic=True)
    place(tmp_path, ONE_LINEAGE)
    with pytest.raises(UsageError, match="unfinished run c"):
        check_previous_directory(new, "j", old, automatic=True)
    assert not check_previous_directory(replace(new, fresh=True), "j", old, automatic=True)


def test_start_at_step_0_names_unusable_checkpoints(tmp_path: Path) -> None:
    spec = JobSubmitted(run="new", script="s.py", checkpoint_dir=place(tmp_path, ONE_LINEAGE[:1]))
    next(tmp_path.glob("j/*/manifest.json")).write_text("{")
    assert "a-10" in choose_starting_point(spec, "j", automatic=True)[1]


def test_ambiguous_resume_is_rejected_before_submission(tmp_path: Path) -> None:
    where = place(tmp_path, SHORT_AFTER_LONG)
    with pytest.raises(UsageError, match="is ambiguous"):
        choose_starting_point(
            JobSubmitted(run="new", script="s.py", checkpoint_dir=where, resume=True), "j"
        )
    spec = JobSubmitted(run="new", script="s.py", checkpoint_dir=where, resume=True, resume_run="a")
    assert (
        choose_starting_point(spec, "j")[1] == "resuming from run a at step 100, checkpoint a-100"
    )
    assert (
        "--resume RUN"
        in choose_starting_point(JobSubmitted(run="new", script="s.py", checkpoint_dir=where), "j")[
            1
        ]
    )


def test_unreadable_manifest_is_reported(tmp_path: Path) -> None:
    where = place(tmp_path, ONE_LINEAGE)
    torn = tmp_path / "j/step-00000050-d-50"
    torn.mkdir()
    (torn / "manifest.json").write_text("{")
    message = choose_starting_point(
        JobSubmitted(run="new", script="s.py", checkpoint_dir=where, resume=True), "j"
    )[1]
    assert "invalid checkpoint step-00000050-d-50" in message


def test_weights_from_before_an_early_exit_must_be_named(tmp_path: Path) -> None:
    location = place(tmp_path, ONE_LINEAGE), "j"
    records = RunRecords.at(*location)
    records.claim(JobSubmitted(run="c", script="s.py", term=1), "log")
    latest = find_listed("latest", lambda: location).path
    records.record_completion("c", "log", left_loop_early=True)
    with pytest.raises(UsageError, match="at step 40, may be older than the final weights"):
        find("latest", Path, lambda: location)
    assert find("40", Path, lambda: location) == (latest, ())
    assert find_listed("latest", lambda: location).path == latest


def test_stored_size_includes_all_runs(tmp_path: Path) -> None:
    stored = [Listed(tmp_path / m.directory, replace(m, bytes=25)) for m in ONE_LINEAGE]
    assert describe_stored(stored) == f"keeping 4 checkpoints (0.1 KiB) in {tmp_path}"
