"""Tests for the series in which the soak test records the resources of a job."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path, PurePath

import pytest

from benchlib.soak import files
from benchlib.soak.checks import MIN_SAMPLES, largest_growth
from benchlib.soak.resources import MAX_HISTORY_KB, QUANTITIES, evaluate, role_series
from reknit._utils import state_files

JOB = "home/jobs/bench"


@pytest.mark.parametrize("leak", [0, 60])
def test_only_a_leak_counts_as_growth_when_workers_come_from_different_forkservers(
    leak: int,
) -> None:
    base = [
        "reknit forkserver: parent of this node's workers",
        "reknit guard: cleans up after the agent",
    ]
    second = ["reknit forkserver: preloaded torch", *base]
    third = ["reknit forkserver: preloaded torch", *second]
    series: dict[str, list[float]] = defaultdict(list)
    for ancestors, rss_mb in ((third, 200), (third, 200 + leak), (second, 300), (base, 400)):
        series[role_series("worker", ancestors)] += [rss_mb] * MIN_SAMPLES
    assert largest_growth(series)[0] == leak


@pytest.mark.parametrize("is_unattended", [False, True])
@pytest.mark.parametrize("key", QUANTITIES)
def test_leak_is_a_miss_unless_it_levels_off(key: str, is_unattended: bool) -> None:
    def misses(values: list[float]) -> list[str]:
        series = {each: {"constant": [1.0] * len(values)} for each in QUANTITIES}
        series[key]["the suspect"] = values
        return evaluate(series, 0.0, is_unattended=is_unattended)[1]

    leak = [sample * QUANTITIES[key].limit / 30 for sample in range(60)]
    (miss,) = misses(leak)
    assert "the suspect" in miss
    assert not misses([min(10 * value, leak[-1]) for value in leak])


def test_history_may_grow_only_with_the_faults_and_checkpoints() -> None:
    series = {key: {"constant": [1.0] * MIN_SAMPLES} for key in QUANTITIES}
    assert not evaluate(series, MAX_HISTORY_KB, is_unattended=True)[1]
    assert evaluate(series, 2 * MAX_HISTORY_KB, is_unattended=True)[1]


def test_missing_measurements_are_misses() -> None:
    _, misses = evaluate({key: {} for key in QUANTITIES}, 0.0, is_unattended=True)
    assert len(misses) == len(QUANTITIES)


@pytest.mark.parametrize("rotates", [True, False])
def test_log_grows_only_if_it_is_not_rotated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rotates: bool
) -> None:
    monkeypatch.setattr(files, "MAX_LOG_BYTES", 1000)
    path = tmp_path / JOB / "logs" / "monitor.log"
    path.parent.mkdir(parents=True)
    log = state_files.LogFile(path, files.MAX_LOG_BYTES if rotates else None)
    usages = []
    for _ in range(MIN_SAMPLES):
        log.write(bytes(400))
        log.close()
        state_files.writer.call(lambda: None).result()
        usages.append(files.disk_usage(files.walk(tmp_path))[files.LOGS])
    assert (usages[-1] == usages[0]) is rotates


@pytest.mark.parametrize(
    ("path", "places"),
    [
        (f"{JOB}/run.json", [files.STATE]),
        (f"{JOB}/broker/nats.log", [files.LOGS]),
        (f"{JOB}/broker/jetstream/REKNIT/streams/REKNIT-01ab/msgs/1.blk", [files.HISTORY]),
        (f"{JOB}/broker/jetstream/REKNIT/streams/REKNIT-LEDGER-01ab/msgs/1.blk", []),
        (f"{JOB}/broker/jetstream/REKNIT/streams/REKNIT-01ab/obs/reader/meta.inf", [files.STATE]),
        ("home/copies/s3/bench/step-00000025-a/chunk.safetensors", [files.CHECKPOINT_CACHE]),
        ("tmp/reknit-a/agent.sock", [files.TEMPORARY]),
        ("tmp/a/none_b/attempt_3/0/error.json", [files.HISTORY]),
    ],
)
def test_file_counts_toward_its_place(path: str, places: list[str]) -> None:
    usages = files.disk_usage([(PurePath(path), 1)])
    assert [place for place, usage in usages.items() if usage.files] == places
