"""Tests for how long a job waits for a broker that cannot store events."""

from reknit.events import NodeHeartbeat, WorkerHeartbeat
from reknit.job.run.stopping import STORAGE_TIMEOUT, StorageWait


def worker(committed: int) -> WorkerHeartbeat:
    return WorkerHeartbeat(
        worker="w",
        incarnation=1,
        generation=1,
        step=0,
        committed=committed,
        phase="user",
        in_phase=0.0,
    )


def test_wait_expires_only_after_the_ranks_have_exited() -> None:
    wait = StorageWait(0.0)
    wait.observe(NodeHeartbeat(node="a", ranks=(worker(0),)), 1000.0)
    wait.observe(NodeHeartbeat(node="a"), 1100.0)
    assert not wait.has_expired(999.0 + STORAGE_TIMEOUT)
    assert wait.has_expired(1000.0 + STORAGE_TIMEOUT)


def test_wait_expires_only_after_the_ring_has_stopped_committing() -> None:
    wait = StorageWait(0.0)
    wait.observe(worker(1), 1.0)
    wait.observe(worker(2), 1000.0)
    wait.observe(worker(2), 1100.0)
    assert not wait.has_expired(999.0 + STORAGE_TIMEOUT)
    assert wait.has_expired(1000.0 + STORAGE_TIMEOUT)
