"""The roles that workers derive from the event log in the setup of a Trainer's script."""

from __future__ import annotations

import itertools

from reknit import events
from reknit.worker.trainer.roles.election import Election

TERMS = events.RunConfiguration(slots=4, micro_batch=1, samples=8, epochs=1, seed=0)


class Log:
    """The workers `a-0` and `a-1` belong to the node `a`."""

    def __init__(self, *, is_submitted=True) -> None:
        self.election = Election("run")
        self.pids = {}
        self._numbers = itertools.count(1)
        if is_submitted:
            self.submit()

    def submit(self, continuation=None):
        self.add(events.JobSubmitted(run="run", script="train.py", continuation=continuation))

    def add(self, event):
        self.election.apply(event, seq := next(self._numbers))
        return seq

    def join(self, node):
        return self.add(events.AgentJoined(node=node, run="run", host="", pid=1, nproc=2))

    def reach(self, worker, stage, barrier=""):
        self.add(events.SetupReached(worker, worker[0], "run", self.pids[worker], stage, barrier))

    def start(self, worker):
        self.pids[worker] = next(self._numbers)
        self.reach(worker, "start")
        process = self.election.process(worker, self.pids[worker])
        if process is None:
            return None
        return "main" if process.is_main else "local main" if process.is_local_main else "other"

    def register(self, *workers):
        for each in workers:
            self.add(events.WorkerRegistered(each, 1, each[0], "run", self.pids[each], "", TERMS))

    def kill(self, worker):
        self.add(events.WorkerExited(worker, 1, worker[0], self.pids[worker]))


def running_ring() -> Log:
    log = Log()
    for worker in ("a-0", "a-1"):
        log.start(worker)
        log.register(worker)
    return log


def test_job_has_one_main_process_and_each_node_a_local_one() -> None:
    log = Log()
    roles = [log.start(worker) for worker in ("b-1", "a-0", "a-1", "b-0")]
    assert roles == ["main", "local main", "other", "other"]


def test_worker_that_joins_a_running_ring_prepares_only_a_new_node() -> None:
    log = running_ring()
    log.kill("a-0")
    assert [log.start(each) for each in ("a-0", "b-0", "b-1")] == ["other", "local main", "other"]
    assert log.election.barrier("first") == log.election.barrier("first", "a") == "open"
    assert log.election.barrier("first", "b") == "closed"


def test_barrier_opens_when_its_main_process_passes_or_registers() -> None:
    log = Log()
    log.start("a-0")
    log.start("b-0")
    log.reach("b-0", "barrier", "first")
    assert log.election.barrier("first") == "closed"
    assert log.election.barrier("first", "b") == "open"
    log.register("a-0")
    assert log.election.barrier("first") == "open"


def test_replacement_takes_over_the_setup_of_a_dead_main_process() -> None:
    log = Log()
    log.start("a-0")
    log.start("a-1")
    log.kill("a-0")
    assert log.election.barrier("first") == "abandoned"
    assert log.start("a-0") == "main"
    assert log.election.barrier("first") == "closed"


def test_restarted_node_has_a_main_process_although_no_exit_was_reported() -> None:
    log = running_ring()
    log.join("a")
    assert [log.start("a-1"), log.start("a-0")] == ["main", "other"]


def test_late_report_about_an_earlier_agent_keeps_the_main_process() -> None:
    log = Log()
    earlier = log.join("a")
    log.join("a")
    log.start("a-0")
    log.add(events.AgentLeft(node="a", lost_join_seq=earlier))
    assert log.start("a-1") == "other"


def test_failed_successor_makes_one_joining_worker_the_main_process() -> None:
    log = running_ring()
    log.kill("a-0")
    log.reach("a-1", "successor_failed")
    assert [log.start("a-0"), log.start("a-2")] == ["main", "other"]
    log.register("a-0", "a-2")
    log.kill("a-0")
    assert log.start("a-0") == "other"


def test_new_worker_is_no_main_process_while_a_running_ring_moves_to_a_new_log() -> None:
    """The setup of a main process may delete the files that the ring is writing."""
    log = Log(is_submitted=False)
    assert log.start("b-0") is None
    log.submit(events.Continuation(generation_base=1000, inherits_world=True))
    assert log.start("b-0") is None
    member = events.Member(worker="a-0", incarnation=1, node="a", pid=100, address="")
    log.add(events.WorldChanged(run="run", generation=3, status="running", members=(member,)))
    assert [log.start("b-0"), log.start("a-1")] == ["local main", "other"]


def test_run_that_moves_before_its_first_membership_elects_a_main_process() -> None:
    log = Log(is_submitted=False)
    log.submit(events.Continuation(generation_base=1000))
    assert log.start("b-0") == "main"
