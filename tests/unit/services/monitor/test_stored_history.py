"""What a monitor stores in the checkpoint directory, and what readers and successors get back."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import msgspec
import pytest

from harness.stored_data import STORED_DATA
from reknit._utils import msgpack_codec
from reknit._utils.formats import NewerFormat
from reknit.checkpoint.history_files import Found, HistoryFiles
from reknit.events import (
    AgentJoined,
    Alert,
    Continuation,
    JobFinished,
    JobSubmitted,
    WorkerExited,
)
from reknit.job.run.terms import SUPERSEDED
from reknit.job.status import history_limits
from reknit.job.status.history_limits import WriteSchedule, limit_output
from reknit.job.status.stored import StoredHistory
from reknit.services.monitor.dashboard.snapshot import charts, snapshot
from reknit.services.monitor.history import MAX_CURVES, History, Series
from reknit.services.monitor.history_export import carried_incidents, export, may_store
from support.services.history import member
from support.services.watched import MonitoredJob

SECRET, TOKEN = "the job's secret", "hunter2-hunter2"
MONTH = 30 * 86400


def failed_job() -> MonitoredJob:
    job = MonitoredJob("a", "b", fails_over=True, term=1)
    job.publish(AgentJoined(node="n", run="r1", host="h", pid=1, nproc=1, labels={"node": TOKEN}))
    job.advance(2)
    job.publish(WorkerExited("b", 1, member("b").node, 7, code=1, stderr_tail=f"{TOKEN} is bad"))
    job.change("a", removed=("b",), reason=f"b died (ValueError: {TOKEN})")
    job.publish(Alert("straggler", "a", "raised", "info", f"a: {TOKEN}", details=TOKEN, number=1))
    job.publish(JobFinished("r1", "failed", f"a failed: ValueError: {TOKEN}"))
    job.state.output = {"a": f"using {TOKEN}\n", "node": f"{TOKEN}\n"}
    return job


def history_of(job: MonitoredJob) -> StoredHistory:
    return export(job.state, job.now)


def files(root: Path, *secrets: str) -> HistoryFiles:
    return HistoryFiles(str(root), "j", secrets)


def read(root: Path, *secrets: str) -> Found:
    found = files(root, *secrets).latest()
    assert found
    return found


def path_of(root: Path, term: int) -> Path:
    path = root / "j" / "run-records" / "incidents" / f"{term:08d}-0.msgpack"
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def continued(earlier: StoredHistory, *workers: str, **spec: Any) -> MonitoredJob:
    job = MonitoredJob(*workers, fails_over=True, continuation=Continuation(1000), **spec)
    assert job.state.status.spec
    job.state.continue_history(earlier)
    job.publish(carried_incidents(earlier, job.state.status.spec))
    return job


def test_reader_with_the_secret_gets_everything(tmp_path: Path) -> None:
    history = history_of(failed_job())
    files(tmp_path, SECRET).store(1, history)
    found = read(tmp_path, "another", SECRET)
    assert not found.is_locked
    assert found.history.status
    assert found.history.status.reason == f"a failed: ValueError: {TOKEN}"
    for name in ("alerts", "output", "failure_output", "report", "timeline", "charts", "changes"):
        assert getattr(found.history, name) == getattr(history, name)


@pytest.mark.parametrize("secrets", [(), ("another",)])
def test_reader_without_the_secret_gets_all_but_the_messages(
    tmp_path: Path, secrets: tuple[str, ...]
) -> None:
    history = history_of(failed_job())
    files(tmp_path, SECRET).store(1, history)
    file = msgpack_codec.unpack(path_of(tmp_path, 1).read_bytes())
    assert file["format"] == 2
    assert TOKEN.encode() not in msgpack_codec.inflate(file["content"]) + file["messages"]

    found = read(tmp_path, *secrets)
    assert found.is_locked
    assert found.history.charts == history.charts
    assert found.history.status
    assert found.history.status.state == "failed"
    assert found.history.status.reason == "a failed: ValueError"
    assert found.history.report["phases"] == history.report["phases"]
    assert found.history.report["incidents"][-1]["kind"] == "failure"


def test_modified_history_does_not_receive_the_messages(tmp_path: Path) -> None:
    files(tmp_path, SECRET).store(1, history_of(failed_job()))
    file = msgpack_codec.unpack(path_of(tmp_path, 1).read_bytes())
    file["content"] = msgpack_codec.inflate(file["content"]).replace(b"t.py", b"u.py")
    path_of(tmp_path, 1).write_bytes(msgpack_codec.pack(file))
    assert read(tmp_path, SECRET).is_locked


def test_replaced_host_does_not_hide_the_history_of_its_successor(tmp_path: Path) -> None:
    old = MonitoredJob("a", fails_over=True, term=1)
    files(tmp_path, SECRET).store(2, history_of(failed_job()))
    files(tmp_path, SECRET).store(1, history_of(old))
    files(tmp_path, SECRET).delete_before(1)
    assert read(tmp_path, SECRET).term == 2

    assert may_store(old.state.status)
    old.publish(JobFinished("r1", "failed", SUPERSEDED))
    assert not may_store(old.state.status)


def test_damaged_history_is_skipped_and_a_newer_format_is_refused(tmp_path: Path) -> None:
    files(tmp_path, SECRET).store(1, history_of(failed_job()))
    path_of(tmp_path, 2).write_bytes(path_of(tmp_path, 1).read_bytes()[:100])
    assert read(tmp_path).term == 1
    path_of(tmp_path, 2).write_bytes(msgpack_codec.pack({"format": 3}))
    with pytest.raises(NewerFormat):
        read(tmp_path)


def test_history_of_version_0_7_is_continued(tmp_path: Path) -> None:
    path_of(tmp_path, 1).write_bytes((STORED_DATA / "0.7.0" / "incidents.msgpack").read_bytes())
    earlier = read(tmp_path).history
    assert earlier.report["incident_count"] == 1
    history = history_of(continued(earlier, "a", term=2))
    assert history.report["incidents"][0]["cause"] == "a link broke: OSError"
    assert history.alerts[0][1].alert == "state-directory-failing"


def test_successor_shows_the_whole_curve_and_the_lost_node() -> None:
    old = MonitoredJob("a", "b", fails_over=True, term=1)
    old.publish(AgentJoined(node="lost", run="r1", host="h", pid=1, nproc=1))
    old.advance(10)
    old.state.output = {"a": "last words\n"}
    new = continued(history_of(old), "b", term=2)
    new.step = old.step
    new.advance(20, commit=False)
    new.commit(old.step, new.step - 1)
    new.state.continue_history(history_of(new))  # A dashboard reads the file repeatedly.

    steps = charts(new.state.history, 0, float("inf"), 2000)["loss"]["step"]
    assert steps == [*range(1, old.step + 1), new.step]
    page = snapshot(new.state, new.now)
    assert page["started"] == snapshot(old.state, old.now)["started"]
    assert page["first_recorded_step"] == old.step
    assert [change["kind"] for change in page["worlds"].values()].count("started") == 1
    assert page["workers"]["a"]["state"] == "lost"
    assert not page["nodes"]["lost"]["up"]
    assert history_of(new).output == {"a": "last words\n"}


def test_curves_show_no_worker_between_two_runs() -> None:
    old = MonitoredJob("a", "b", fails_over=True, term=1)
    old.advance(10)
    history = History()
    history.prepend(history_of(old).charts, "r2")
    assert charts(history, 0, float("inf"), 2000)["workers"]["mean"][-2:] == [2, 0]


def test_curve_survives_a_clock_that_is_behind() -> None:
    old, new = Series(), Series()
    old.add(100.0, 1, 1.0)
    new.add(98.0, 2, 0.5)
    new.prepend(old.points())
    assert [(point.time, point.step) for point in new.points()] == [(100.0, 1), (100.0, 2)]


def test_outdated_event_log_takes_the_stored_history() -> None:
    """The job has run on this node in term 1, elsewhere in term 2, and now returns."""
    job = MonitoredJob("a", keeps_history=True, term=1)
    job.publish(JobFinished("r1", "stopped"))
    job.publish(JobSubmitted(run="r3", script="t.py", first_run="r1", keeps_history=True, term=3))
    assert job.state.status.timeline.lacks_start


def test_history_of_a_month_has_a_bounded_size(tmp_path: Path) -> None:
    job = MonitoredJob("a", fails_over=True, term=1)
    history, series = job.state.history, Series()
    for step in range(20_000):
        series.add(step * MONTH / 20_000, step + 1, hash(str(step)) % 1000 / 7)
    history.curves.update(loss=series, samples=series, step_seconds=series)
    for curves in history.logged, history.evaluations:
        curves.update({f"metric {number}": series for number in range(MAX_CURVES)})
    lines = "".join(f"{os.urandom(40).hex()}\n" for _ in range(100))
    output = limit_output({f"spot-{number}-0": lines for number in range(5000)})
    job.state.output = {name: os.urandom(len(text) // 2).hex() for name, text in output.items()}
    files(tmp_path, SECRET).store(1, history_of(job))

    assert path_of(tmp_path, 1).stat().st_size < 1.5 * 2**20
    assert len(output) == history_limits.MAX_WORKERS
    assert lines.endswith(output["spot-4999-0"])
    loss = read(tmp_path).history.charts.curves["loss"]
    assert sum(point.weight for point in loss) == loss[-1].step == 20_000
    assert len(msgspec.msgpack.encode(loss)) < 70_000


@pytest.mark.parametrize(("is_flapping", "most"), [(False, 87_000), (True, 260_000)])
def test_writes_of_a_month_are_bounded(is_flapping: bool, most: int) -> None:
    schedule, day, writes = WriteSchedule(0.0), 86400, []
    for now in range(2 * day):
        if schedule.is_due(now, has_changed=is_flapping):
            schedule.record_write(now)
            writes.append(now)
    # After the first day, the schedule repeats itself.
    assert len(writes) + 28 * sum(now >= day for now in writes) < most
    assert schedule.is_due(writes[-1] + history_limits.MAX_INTERVAL, has_changed=False)
