"""examples/diloco.py gives the weights of a plain loop, whatever happens to its workers."""

from __future__ import annotations

import copy
import functools
import hashlib
import json
import runpy
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from harness.job import CONTROL_PLANE, Job
from harness.sandbox import Sandbox
from harness.state_directory import endpoint_file
from support.runs.multi_host_job import MultiHostJob, network

EXAMPLE = Path(__file__).parents[3] / "examples" / "diloco.py"
DISTURBED = Path(__file__).parents[2] / "harness" / "disturbed_diloco.py"
REPLICAS, INNER_STEPS, BATCH = 4, 3, 2
LINK_TIMEOUT = 5.0
"""The seconds after which a link without acknowledgments counts as broken."""


def arguments(rounds: int = 8, width: int = 16) -> list[str]:
    sizes = f"--replicas={REPLICAS} --inner-steps={INNER_STEPS} --batch={BATCH}"
    return [*sizes.split(), f"--rounds={rounds}", f"--width={width}"]


@functools.cache
def plain_loop(rounds: int = 8, width: int = 16) -> str:
    """Return DiLoCo's hash without reknit. This shares the example's model, data and rates."""
    example = runpy.run_path(str(EXAMPLE))
    train, _ = example["load_text"](rounds * REPLICAS * INNER_STEPS * BATCH)
    torch.manual_seed(0)
    model = example["LanguageModel"](width)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    replicas = [copy.deepcopy(model) for _ in range(REPLICAS)]
    inner = [torch.optim.AdamW(replica.parameters()) for replica in replicas]

    def mean(terms: list[torch.Tensor]) -> torch.Tensor:
        return functools.reduce(torch.add, terms) / REPLICAS

    for index, shares in enumerate(train.view(rounds, REPLICAS, INNER_STEPS, BATCH, -1)):
        for replica, optimizer, batches in zip(replicas, inner, shares, strict=True):
            replica.load_state_dict(model.state_dict())
            for step, batch in enumerate(batches, index * INNER_STEPS):
                rate = example["learning_rate"](step, rounds * INNER_STEPS)
                optimizer.param_groups[0]["lr"] = rate
                optimizer.zero_grad()
                replica(batch).backward()
                optimizer.step()
        for shared, *own in zip(*(each.parameters() for each in (model, *replicas)), strict=True):
            shared.grad = mean([shared.detach() - parameter.detach() for parameter in own])
            states = [each.state[parameter] for each, parameter in zip(inner, own, strict=True)]
            for name in ("exp_avg", "exp_avg_sq"):
                moment = mean([state[name] for state in states])
                for state in states:
                    state[name].copy_(moment)
        outer.step()
    weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    return hashlib.sha256(weights.numpy()).hexdigest()[:16]


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """The bits depend on the number of threads, which is one in all jobs."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def job(sandbox: Sandbox) -> Job:
    job = Job(sandbox, "diloco")
    job.up()
    return job


def final_hash(job: Job) -> str:
    for launcher in job.launchers.values():
        assert job.wait_for_exit(launcher) == 0, job.describe()
    job.wait_for_event("job.finished")  # The caller then sees all earlier events.
    lines = [line for launcher in job.launchers.values() for line in launcher.out]
    (result,) = [line[line.index("{") :] for line in lines if "held_out_loss" in line]
    return json.loads(result)["weights"]


def wait_for_member(job: Job, worker: str, process: int) -> None:
    """Wait until a membership includes a worker's first, second or later process."""

    def pids() -> set[int]:
        members = [member for world in job.worlds() for member in world["members"]]
        return {member["pid"] for member in members if member["worker"] == worker}

    job.wait_for(lambda: len(pids()) >= process, f"process {process} of {worker}", every=0.5)


def killed_workers(job: Job) -> list[str]:
    return [event["worker"] for event in job.events("worker.exited", code=-signal.SIGKILL)]


@pytest.mark.parametrize("workers", [1, 2, 3, 4])
def test_weights_equal_those_of_a_plain_loop(job: Job, workers: int) -> None:
    job.launch("--ring", "--threads=1", f"--nproc-per-node={workers}", EXAMPLE, *arguments())
    assert final_hash(job) == plain_loop()
    assert len(job.worlds()[0]["members"]) == workers


def test_weights_equal_those_of_a_plain_loop_when_workers_are_killed(job: Job) -> None:
    """n-0 dies in a slot, and its replacement dies while it joins. Later, n-1 dies in a sum."""
    places = ("slot-1-n-0", "join-n-0", "sum-7-n-1")
    kills = [job.sandbox.script(f"kill-{place}", "") for place in places]
    # Without these holds, the run could end before a replacement has started.
    first_hold, second_hold = (job.sandbox.script(f"hold-{index}", "") for index in (2, 5))
    flags = ("--ring", "--threads=1", "--nproc-per-node=3", "--no-shared-memory")
    job.launch(*flags, DISTURBED, *arguments(), node="n")

    wait_for_member(job, "n-0", 2)
    first_hold.unlink()
    wait_for_member(job, "n-0", 3)
    second_hold.unlink()

    assert final_hash(job) == plain_loop()
    assert not any(request.exists() for request in kills)
    assert killed_workers(job) == ["n-0", "n-0", "n-1"]


class FarJob(MultiHostJob):
    def _update_events(self) -> None:
        # A follower exits when the run ends, and these tests read the events afterwards.
        self.event_log.read(missing_ok=True)


@pytest.fixture
def far_job(sandbox: Sandbox) -> Iterator[MultiHostJob]:
    """A control plane and three idle hosts, each with a link of 10 Mbit/s."""
    with network(mbit=10) as hosts:
        job = FarJob(sandbox, hosts, "abc", ())
        job.start_control_plane()
        yield job


def launch_on_host(job: MultiHostJob, node: str, *command: str | Path) -> None:
    endpoint = endpoint_file(job.home(CONTROL_PLANE))
    flags = ("--ring", "--threads=1", f"--nats={endpoint}", "--secret-file=secret")
    job.launch(*flags, *command, node=node)


def test_slow_sum_and_slow_join_evict_no_worker(far_job: MultiHostJob) -> None:
    """Two workers train, and a third joins. The heartbeats share the saturated links."""
    job, stuck_after, sizes = far_job, 4, {"rounds": 2, "width": 224}
    hold = job.sandbox.script("hold-0", "")  # It delays both workers, so neither waits for a peer.
    command = (f"--stuck-after={stuck_after}", "--nnodes=2:3", DISTURBED, *arguments(**sizes))
    for node in "ab":
        launch_on_host(job, node, *command)
    job.wait_for((job.sandbox.directory / "held-0-a-0").exists, "the first slot")
    launch_on_host(job, "c", *command)
    wait_for_member(job, "c-0", 1)
    hold.unlink()

    assert final_hash(job) == plain_loop(**sizes)
    assert [len(world["members"]) for world in job.worlds()] == [2, 3]
    assert job.events("ring.broken") == []
    lines = (job.sandbox.directory / "timings.jsonl").read_text().splitlines()
    for what in ("sum", "join"):
        longest = max(row["seconds"] for row in map(json.loads, lines) if row["what"] == what)
        assert longest > 3 * max(stuck_after, LINK_TIMEOUT)


def test_long_slot_evicts_no_worker_and_ends_within_the_grace_period(far_job: MultiHostJob) -> None:
    """One worker is in a slot when it must leave, and its peer waits for it."""
    job, slot_seconds = far_job, 3 * LINK_TIMEOUT
    hold, last_hold = (job.sandbox.script(name, "") for name in ("hold-2-b-0", "hold-7"))
    limits = (f"--stuck-after={2 * slot_seconds}", f"--grace={3 * slot_seconds}")
    for node in "ab":
        launch_on_host(
            job, node, *limits, "--nnodes=1:2", "--last-call=120", DISTURBED, *arguments()
        )
    job.wait_for((job.sandbox.directory / "held-2-b-0").exists, "the long slot")
    leaver = job.launchers.pop("b")
    leaver.signal(signal.SIGTERM)
    time.sleep(slot_seconds)
    hold.unlink()
    job.wait_for_exit(leaver)
    last_hold.unlink()  # The run could otherwise end before the worker has left.

    assert final_hash(job) == plain_loop()
    (removal,) = [world for world in job.worlds() if world["removed"]]
    assert (removal["removed"], removal["planned"]) == (["b-0"], True)
    assert job.events("ring.broken") == []
    assert killed_workers(job) == []
