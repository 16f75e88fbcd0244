"""Every reader of the checkpoint directory honors the recorded rollbacks and skips."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from reknit._utils.errors import UsageError
from reknit.checkpoint.directory import change_path, list_manifests, write_manifest
from reknit.checkpoint.lineage import candidates
from reknit.checkpoint.lookup import find_listed
from reknit.checkpoint.manifest import Manifest, StoredFile
from reknit.checkpoint.storage import write_record
from reknit.cli.checkpoints import ls
from reknit.config.resolve import resolve
from reknit.config.settings import SETTINGS
from reknit.config.value_types import InvalidValueError, convert
from reknit.events import (
    History,
    HistoryChanged,
    HistoryRequest,
    JobRestartRequested,
    JobSubmitted,
    RunRemembered,
    StepRanges,
)
from reknit.job.run import history
from reknit.job.run.lifecycle import remember
from reknit.job.run.terms import RunRecord
from reknit.job.status import requests
from reknit.job.status.model import Status
from reknit.job.status.restart import RestartStatus
from reknit.job.status.saving import SavingStatus
from reknit.launcher.starting_point import choose_starting_point, create_request
from reknit.launcher.summary import advise_resubmission, rollback_flags
from reknit.services.checkpoint.app import clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog

SKIPPED = StepRanges.parse("25")
REQUEST = HistoryRequest(id="first", rollback_to=20, skip_steps=SKIPPED, resume="auto")
CHANGED = HistoryChanged(
    run="b", generation=3, request=REQUEST, skipped_steps=SKIPPED, previous_step=40
)


def save(root: Path, run: str, step: int, generation: int = 1, **fields: object) -> None:
    """Commit a checkpoint of run `a`, or of run `b`, which has resumed it."""
    manifest = Manifest(
        checkpoint=f"{run}-g{generation}n{step}",
        number=len(list_manifests(root, "j")) + 1,
        job="j",
        run=run,
        step=step,
        generation=generation,
        index=StoredFile(number=-1, bytes=1, hash="", worker="w"),
        chunks=(StoredFile(number=0, bytes=1, hash="", worker="w"),),
        parent="b-deleted" if run == "b" else "",
        earlier_runs=("a",) if run == "b" else (),
        **fields,
    )
    (root / "j" / manifest.directory).mkdir(parents=True)
    write_manifest(root / "j" / manifest.directory, manifest)


@pytest.fixture
def rolled_back(tmp_path: Path) -> Path:
    for run, step in ("a", 10), ("a", 20), ("a", 30), ("b", 40):
        save(tmp_path, run, step)
    change = history.RecordedChange(event=CHANGED, runs=("a", "b"), target_number=2)
    write_record(change_path(tmp_path / "j", 1), msgspec.json.encode(change), overwrite=False)
    return tmp_path


def submit(
    root: Path, request: HistoryRequest | None, *, completed: bool = False, latest: bool = False
) -> History:
    last = RunRecord(
        run="b",
        script="t",
        resume_run="a",
        first_run="a",
        history_request=REQUEST,
        completed=completed,
    )
    spec = JobSubmitted(
        "c", "t", mode="restart", checkpoint_dir=str(root), history_request=request, resume=latest
    )
    return choose_starting_point(spec, "j", last, automatic=True)[0].history


def test_rollback_abandons_delayed_commits_but_not_the_new_history(rolled_back: Path) -> None:
    save(rolled_back, "b", 50)
    assert find_listed("latest", lambda: (str(rolled_back), "j")).manifest.step == 20
    save(rolled_back, "b", 30, generation=3)
    assert [item.manifest.step for item in candidates(list_manifests(rolled_back, "j"))] == [
        30,
        20,
        10,
    ]
    assert find_listed("30", lambda: (str(rolled_back), "j")).manifest.run == "b"


@pytest.mark.parametrize("latest", [False, True])
def test_resume_inherits_skips(rolled_back: Path, latest: bool) -> None:
    assert submit(rolled_back, None, latest=latest) == History(
        skipped_steps=SKIPPED, rollback_steps=(20,)
    )


def test_run_from_scratch_inherits_nothing(rolled_back: Path) -> None:
    assert submit(rolled_back, None, completed=True) == History()


@pytest.mark.parametrize("completed", [False, True])
@pytest.mark.parametrize(
    ("skip_steps", "resume"), [("25", "auto"), (None, "auto"), ("25", "latest"), ("25", "b")]
)
def test_rollback_is_repeated_only_for_a_named_run(
    rolled_back: Path, skip_steps: str | None, resume: str, completed: bool
) -> None:
    request = create_request(20, skip_steps, resume=resume)
    assert submit(rolled_back, request, completed=completed).pending == (
        (request,) if resume == "b" else ()
    )


def test_new_skips_do_not_repeat_a_rollback(rolled_back: Path) -> None:
    save(rolled_back, "b", 30, generation=3)
    (pending,) = submit(rolled_back, create_request(20, "35", resume="auto")).pending
    assert history.format_flags(pending) == "--skip-steps 35"
    with pytest.raises(UsageError) as raised:
        submit(rolled_back, create_request(20, "26", resume="auto"))
    assert "--resume b" in raised.value.hint


def test_explicit_rollback_is_not_repeated_after_another_command(rolled_back: Path) -> None:
    event = msgspec.structs.replace(CHANGED, request=create_request(20, None, resume="a"))
    change = history.RecordedChange(event=event, runs=("a", "b"), target_number=2)
    write_record(change_path(rolled_back / "j", 2), msgspec.json.encode(change), overwrite=False)
    save(rolled_back, "b", 30, generation=3)
    options = {
        "history_request": create_request(20, None, resume="a"),
        "resume": True,
        "resume_run": "a",
    }
    spec = JobSubmitted("d", "t", mode="restart", checkpoint_dir=str(rolled_back), **options)
    spec, notice = choose_starting_point(
        spec, "j", RunRecord(run="c", script="t", resume_run="b", first_run="a")
    )
    assert (spec.resume_run, spec.history.pending) == ("b", ())
    assert "already applied --rollback-to 20" in notice


@pytest.mark.parametrize(
    ("rollback_to", "skip_steps"), [(15, None), (30, None), (None, "5-20,99"), (10, "10")]
)
def test_submission_is_refused(
    rolled_back: Path, rollback_to: int | None, skip_steps: str | None
) -> None:
    with pytest.raises(UsageError):
        submit(rolled_back, create_request(rollback_to, skip_steps, resume="auto"))


def test_abandoned_checkpoints_expire_once_they_are_replaced(rolled_back: Path) -> None:
    save(rolled_back, "b", 21, generation=3)
    assert not clean_up_checkpoints(rolled_back, "j", "b", keep=2, catalog=Catalog()).keys() & {
        "a-g1n30",
        "b-g1n40",
    }
    save(rolled_back, "b", 22, generation=3)
    assert clean_up_checkpoints(rolled_back, "j", "b", keep=2, catalog=Catalog()).keys() >= {
        "a-g1n30",
        "b-g1n40",
    }


def test_retention_keeps_target_of_pending_rollback(tmp_path: Path) -> None:
    for step in 10, 20, 30:
        save(tmp_path, "a", step)
    catalog = Catalog(history=History(pending=(REQUEST,)))
    assert clean_up_checkpoints(tmp_path, "j", "a", keep=1, catalog=catalog).keys() == {"a-g1n10"}


def test_launcher_remembers_history_for_a_new_event_log() -> None:
    memory = remember(RunRemembered(JobSubmitted("b", "t")), JobRestartRequested("b", "", REQUEST))
    assert memory.spec.history.pending == (REQUEST,)
    remembered = remember(memory, CHANGED).spec.history
    assert (remembered.pending, remembered.skipped_steps) == ((), SKIPPED)
    assert [remembered.abandons(generation) for generation in (1, 3)] == [True, False]


def test_restart_is_refused_in_ring_mode() -> None:
    with pytest.raises(UsageError, match="ring mode"):
        requests.restart(Status("j", mode="ring"), None)


@pytest.mark.parametrize(
    ("text", "expected"), [("40,26-30, 28", "25-30,40"), ("25", "25"), ("none", "none")]
)
def test_skips_are_merged_or_cleared(text: str, expected: str) -> None:
    assert (
        str(history.skipped_after(create_request(None, text), SKIPPED, latest_step=27)) == expected
    )


@pytest.mark.parametrize("text", ["0", "5-3", "-1", "1,", "a"])
def test_invalid_steps_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        StepRanges.parse(text)


def test_suggested_rollback_differs_from_a_requeue_when_the_spike_has_returned() -> None:
    spec = JobSubmitted("b", "t")
    status = Status(
        "j",
        restart=RestartStatus(history=history.with_event(History(), "b", CHANGED)),
        spec=spec,
        saving=SavingStatus(checkpoint="b-g3n1"),
    )
    assert rollback_flags(status, 20) == {"--rollback-to": "20", "--resume": "b"}
    assert rollback_flags(status, 30) == {"--rollback-to": "30"}
    assert advise_resubmission(status, REQUEST).endswith(
        "with --rollback-to 20 --resume b --skip-steps 25"
    )


def test_keep_every_requires_a_unit() -> None:
    kind = SETTINGS["keep_every"].parsed_as
    assert [convert(text, kind) for text in ("0", "2h")] == [0, 7200]
    with pytest.raises(InvalidValueError):
        convert("1000", kind)


def test_listing_marks_final_and_protected_checkpoints(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for step in 10, 20:
        save(tmp_path, "a", step)
    save(tmp_path, "b", 30, ends_training=True, steps_before_spikes=(15,), normal_loss_step=25)
    ls(resolve({"job": "j", "checkpoint_dir": str(tmp_path)}, {}, tmp_path))
    rows = capsys.readouterr().out.splitlines()[-3:]
    assert [row.partition("(")[2].partition(")")[0] for row in rows] == [
        "final",
        "",
        "before spike",
    ]
