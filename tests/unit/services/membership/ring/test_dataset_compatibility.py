"""Tests for rejecting workers whose dataset or script differs from the job's.

Before training starts, the majority defines the expected data. Afterward, the current members
define it.
"""

from __future__ import annotations

import msgspec
import pytest

from reknit.events import DatasetFingerprint, JobInexact, RunConfiguration, WorkerRefused
from reknit.job.sampling.dataset_content import combine
from reknit.services.membership.ring.registration import minority_datasets
from reknit.services.membership.ring.state import Worker
from support.membership.fake_cluster import TERMS, FakeCluster

ROWS = {n: 1000 + n for n in range(50)}
SWAPPED = {**ROWS, 7: ROWS[31], 31: ROWS[7]}


def content_of(rows: dict[int, int]) -> DatasetFingerprint:
    return DatasetFingerprint(samples={"3": rows[3]}, sums={"50": combine(rows.items(), 50)})


@pytest.mark.parametrize(
    ("data", "out"),
    [
        ([ROWS, ROWS, ROWS], []),
        ([ROWS, ROWS, SWAPPED], ["w2"]),
        ([SWAPPED, ROWS, ROWS], ["w0"]),
        ([ROWS, SWAPPED], ["w1"]),
        ([ROWS], []),
        ([], []),
    ],
)
def test_minority_dataset_is_rejected(data: list[dict[int, int]], out: list[str]) -> None:
    workers = [
        Worker(f"w{n}", 1, "a", n, "", dataset=content_of(rows)) for n, rows in enumerate(data)
    ]
    found = minority_datasets(workers)
    assert [worker for worker, _ in found] == out
    assert all("samples 7, 31 of the dataset" in why for why in found.values())


def terms(rows: dict[int, int], **code: str) -> RunConfiguration:
    return msgspec.structs.replace(TERMS, dataset_fingerprint=content_of(rows), source_digests=code)


def cluster_with(**kept: RunConfiguration) -> FakeCluster:
    cluster = FakeCluster(min_nodes=1, max_nodes=len(kept), last_call=0.5)
    for name, worker_terms in kept.items():
        cluster.register(f"{name}-0", terms=worker_terms)
    cluster.run(3.0)
    return cluster


def test_majority_dataset_wins_over_first_worker() -> None:
    cluster = cluster_with(a=terms(SWAPPED), b=terms(ROWS), c=terms(ROWS))
    assert [r.worker for r in cluster.refusals] == ["a-0"]
    assert (
        "its data or labels differ from those of b-0 in samples 7, 31" in cluster.refusals[0].reason
    )
    assert cluster.members == ["b-0", "c-0"]


def test_late_worker_is_compared_with_current_members() -> None:
    cluster = cluster_with(a=terms(SWAPPED), b=terms(ROWS), c=terms(ROWS))
    cluster.committed(3)
    cluster.register("d-0", terms=terms(SWAPPED))
    cluster.register("e-0", terms=terms(ROWS))
    cluster.run(3.0)
    assert [r.worker for r in cluster.refusals] == ["a-0", "d-0"]
    assert cluster.members == ["b-0", "c-0", "e-0"]


def test_rejected_member_is_evicted_immediately_and_permanently() -> None:
    cluster = cluster_with(a=terms(ROWS), b=terms(ROWS), c=terms(ROWS))
    cluster.committed(3)
    cluster.publish(
        WorkerRefused(worker="b-0", incarnation=1, reason="it computes another gradient")
    )
    cluster.run(0.1)
    assert cluster.members == ["a-0", "c-0"]
    assert not cluster.world.planned, "the current step cannot be finished with the rejected worker"
    cluster.exited("b-0", code=1)
    assert cluster.services[0].view.log_state.restarts == 0, (
        "the exit of a rejected worker is not a restart"
    )
    cluster.reregister("b-0")
    cluster.run(3.0)
    assert cluster.members == ["a-0", "c-0"]


@pytest.mark.parametrize(
    ("node", "code", "expected"),
    [
        ("d", {"train.py": "1", "paths.py": "d"}, ""),
        ("d", {"train.py": "2", "paths.py": "a"}, "train.py"),
        ("d", {"train.py": "1", "model.py": "2"}, "model.py"),
        ("a", {"train.py": "1", "paths.py": "b"}, "paths.py"),
        ("a", {"train.py": "1", "paths.py": "a", "new.py": "1"}, ""),
        ("d", {}, ""),
    ],
)
def test_rejection_names_modified_source_file(
    node: str, code: dict[str, str], expected: str
) -> None:
    ours = {
        name: terms(ROWS, **{"train.py": "1", "paths.py": name, "model.py": "1"}) for name in "abc"
    }
    cluster = cluster_with(**ours)
    cluster.committed(3)
    cluster.register(f"{node}-9", node=node, terms=terms(ROWS, **code))
    cluster.run(3.0)
    assert [r.reason.split()[0] for r in cluster.refusals] == [expected] * bool(expected)


@pytest.mark.parametrize(
    ("resume", "rows", "reports"), [(True, SWAPPED, 1), (True, ROWS, 0), (False, SWAPPED, 0)]
)
def test_dataset_change_is_reported_on_resume(
    resume: bool, rows: dict[int, int], reports: int
) -> None:
    cluster = cluster_with(a=terms(ROWS))
    cluster.committed(3)
    cluster.stop()
    cluster.finished("a-0")
    cluster.run(3.0)
    assert cluster.end is not None
    cluster.submit("run2", resume=resume, max_nodes=1, last_call=0.5)
    cluster.register("a-0", 2, terms=terms(rows))
    cluster.run(3.0)
    events = [event for _, event, _ in cluster.log if isinstance(event, JobInexact)]
    assert len(events) == reports
    assert all("different content in samples 7, 31" in e.difference for e in events)
