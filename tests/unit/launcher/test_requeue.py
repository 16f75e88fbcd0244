"""Tests for the assignment of identical commands in one Slurm job to reknit jobs."""

from __future__ import annotations

import itertools

import msgspec
import pytest

from reknit.config.home import ProcessId
from reknit.config.torchrun_flags import Rendezvous
from reknit.launcher.job_name import rendezvous_name
from reknit.launcher.requeue import (
    Claim,
    Invocation,
    choose_claim,
    describe_uncertainty,
    fingerprint,
)


class SlurmJob:
    """A Slurm job that receives another host with each requeue."""

    def __init__(self) -> None:
        self.claims: list[Claim] = []
        self.running: set[ProcessId] = set()
        self.requeues = 0

    def start(
        self, *, port: int | None = None, step: str | None = None, **env: str
    ) -> tuple[int, bool]:
        host = f"node{self.requeues}"
        launcher = ProcessId(pid=len(self.claims), started=0)
        variables = fingerprint({"HOSTNAME": host, "SLURM_TASK_PID": str(launcher.pid), **env})
        endpoint = None if port is None else f"{host}:{port}"
        new = Invocation(
            requeues=self.requeues,
            step=step,
            host=host,
            endpoint=endpoint,
            launcher=launcher,
            variables=variables,
        )
        claim = choose_claim(new, self.claims, self.running)
        if claim not in self.claims:
            self.claims.append(claim)
            self.running.add(launcher)
        return claim.job, claim.resumes

    def warning(self) -> str | None:
        return describe_uncertainty(self.claims[-1], self.claims[:-1])

    def requeue(self) -> None:
        self.running.clear()
        self.requeues += 1


def test_nodes_on_one_host_share_a_job_and_resume_it_on_other_hosts() -> None:
    job = SlurmJob()
    for resumes in (False, True, True):
        assert job.start(port=1) == job.start(port=1) == (1, resumes)
        job.requeue()


@pytest.mark.parametrize("order", list(itertools.permutations("123", 2)))
def test_identical_commands_resume_their_own_jobs_in_any_order(order: tuple[str, ...]) -> None:
    job = SlurmJob()
    assert [job.start(SEED=seed) for seed in "123"] == [(1, False), (2, False), (3, False)]
    for seeds in (order, "321"):
        job.requeue()
        assert [job.start(SEED=seed) for seed in seeds] == [(int(seed), True) for seed in seeds]
    assert job.start(SEED="4") == (4, False)


@pytest.mark.parametrize(
    "name", ["CUDA_VISIBLE_DEVICES", "MASTER_PORT", "--rdzv_id", "--rdzv_endpoint"]
)
def test_sweep_resumes_with_other_devices_and_endpoints(name: str) -> None:
    job = SlurmJob()
    for places, resumes in (("01", False), ("10", True), ("23", True)):
        for seed, place in enumerate(places, start=1):
            assert job.start(port=None, SEED=str(seed), **{name: place}) == (seed, resumes)
            assert job.warning() is None
        job.requeue()


def test_placement_identifies_commands_that_differ_in_nothing_else() -> None:
    job = SlurmJob()
    job.start(PET_RDZV_ID="a")
    job.start(PET_RDZV_ID="b")
    job.requeue()
    assert [job.start(PET_RDZV_ID=name) for name in "bca"] == [(2, True), (3, False), (1, True)]


def test_uncertain_assignments_are_reported() -> None:
    job = SlurmJob()
    job.start(SEED="1")
    job.running.clear()
    job.start(SEED="1")
    assert "was interrupted" in str(job.warning())
    job.requeue()
    job.start(SEED="2")
    assert "differs in SEED;" in str(job.warning())
    job.start(SEED="1")
    assert "restores none" in str(job.warning())


def test_indistinguishable_commands_never_share_a_job() -> None:
    job = SlurmJob()
    assert [job.start(), job.start()] == [(1, False), (2, False)]
    job.requeue()
    assert [job.start(), job.start()] == [(3, False), (4, False)]


def test_job_is_resumed_by_only_one_command() -> None:
    job = SlurmJob()
    job.start()
    job.requeue()
    assert [job.start(), job.start()] == [(1, True), (2, False)]


def test_only_an_exact_repetition_of_an_interrupted_command_resumes_without_a_requeue() -> None:
    job = SlurmJob()
    job.start()
    job.running.clear()
    assert [job.start(SEED="2"), job.start(step="1"), job.start()] == [
        (2, False),
        (3, False),
        (1, True),
    ]
    job.running.clear()
    job.claims[-1] = msgspec.structs.replace(job.claims[-1], has_ended=True)
    assert job.start() == (4, False)


def test_rdzv_id_is_scoped_to_its_endpoint() -> None:
    endpoints = [Rendezvous("10.0.0.1", 1), Rendezvous("10.0.0.1", 2), Rendezvous("10.0.0.2", 1)]
    assert len({rendezvous_name("j", endpoint) for endpoint in endpoints * 2}) == 3
