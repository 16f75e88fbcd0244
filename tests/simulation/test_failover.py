"""The orderings in which nodes claim, lose and hand over a job's control plane."""

from __future__ import annotations

import pytest

from support.simulation.failover import RUN, Job


@pytest.fixture(params=range(4))
def job(request):
    return Job(request.param, size=3 + request.param)


def test_one_of_the_nodes_that_start_at_once_runs_the_broker(job):
    assert len(job.records) == 1
    assert job.is_united()


@pytest.mark.parametrize(("fault", "seconds"), [("leave", 1.5), ("killed", 4), ("off", 12)])
def test_one_survivor_takes_over(job, fault, seconds):
    lost_at = job.now
    if fault == "leave":
        job.host.leave()
    else:
        job.host.power = fault
    job.advance(30)
    assert len(job.records) == 2
    assert job.claimed_at[-1] - lost_at < seconds
    assert job.is_united()
    assert not any(node.displacements for node in job.alive)


@pytest.mark.parametrize("rejects", [False, True])
@pytest.mark.parametrize("size", [2, 3])
def test_cut_off_node_leaves_the_job_alone(size, rejects):
    job = Job(0, size)
    node = job.followers[0]
    node.side, node.rejects = 1, rejects
    job.advance(120)
    node.side = 0
    job.advance(5)
    assert len(job.records) == 1
    assert job.is_united()


def test_new_node_behind_a_firewall_leaves_a_single_node_alone():
    job = Job(0, 1)
    node = job.add_node()
    node.side, node.rejects = 1, True
    job.advance(120)
    assert len(job.records) == 1


def test_node_that_is_suspended_while_it_waits_does_not_count_that_time(job):
    node = job.followers[0]
    node.side, node.rejects = 1, True
    for _ in range(20):
        job.advance(job.rng.uniform(0.1, 2))
        node.suspended_until = job.now + 15
        job.advance(15)
    assert len(job.records) == 1


def test_outage_of_the_storage_moves_nothing(job):
    job.followers[0].side = 1
    job.advance(3)
    for node in job.alive:
        node.storage_fails_until = job.now + 60 + job.rng.uniform(0, 3)
    job.advance(120)
    assert len(job.records) == 1


def test_host_without_storage_keeps_its_nodes(job):
    job.host.storage_fails_until = job.now + 60
    job.add_node()
    job.advance(90)
    assert len(job.records) == 1
    assert job.is_united()


@pytest.mark.parametrize(("seconds", "records"), [(7, 1), (40, 2)])
def test_suspended_host_continues_or_rejoins(job, seconds, records):
    host = job.host
    host.suspended_until = job.now + seconds
    job.advance(seconds + 15)
    assert (len(job.records), host.displacements) == (records, records - 1)
    assert job.is_united()


@pytest.mark.parametrize(("seconds", "records"), [(8, 1), (40, 2)])
def test_majority_replaces_a_host_that_stays_cut_off(job, seconds, records):
    host = job.host
    host.side = 1
    job.advance(seconds)
    host.side = 0
    job.advance(20)
    assert (len(job.records), host.displacements) == (records, records - 1)
    assert job.is_united()


@pytest.mark.parametrize("fault", ["suspension", "cut"])
@pytest.mark.parametrize(
    ("mode", "min_nodes", "seconds", "records"),
    [("restart", 3, 50, 1), ("restart", 3, 80, 2), ("restart", 2, 30, 2), ("ring", 3, 30, 2)],
)
def test_ranks_that_cannot_restart_wait_longer_for_the_host(
    fault, mode, min_nodes, seconds, records
):
    job = Job(0, 3, mode=mode, min_nodes=min_nodes)
    host = job.host
    if fault == "cut":
        host.side = 1
    else:
        host.suspended_until = job.now + seconds
    job.advance(seconds)
    host.side = 0
    job.advance(20)
    assert len(job.records) == records
    assert job.is_united()


@pytest.mark.parametrize(("power", "is_replaced"), [("killed", False), ("off", True)])
def test_needed_host_that_has_exited_or_is_replaced_causes_no_wait(power, is_replaced):
    job = Job(0, 3, mode="restart", min_nodes=3)
    job.host.power = power
    if is_replaced:
        job.add_node()
    job.advance(20)
    assert len(job.records) == 2
    assert job.is_united()


@pytest.mark.parametrize(("fault", "size"), [("suspension", 2), ("cut", 3)])
@pytest.mark.parametrize("timeout", ["join_timeout", "resumable_join_timeout"])
@pytest.mark.parametrize("latency", [0.05, 4.0])
def test_needed_host_is_replaced_before_the_other_nodes_give_up(fault, size, timeout, latency):
    job = Job(0, size, mode="restart", min_nodes=size, unresponsive_timeout=3600, **{timeout: 180})
    job.latency = latency
    if fault == "cut":
        job.host.side = 1
    else:
        job.host.suspended_until = job.now + 3600
    job.advance(85)
    assert len(job.records) == 1
    job.advance(85)
    assert len(job.records) == 2


def test_replacement_breaks_the_tie_with_a_host_that_is_cut_off():
    job = Job(0, 2)
    job.host.side = 1
    job.advance(60)
    assert len(job.records) == 1
    job.add_node()
    job.advance(60)
    assert len(job.records) == 2


def test_node_that_has_missed_the_end_does_not_revive_the_run(job):
    absent, *others = job.followers
    absent.side = 1
    for node in (*others, job.host):
        node.leave(RUN)
    job.advance(30)
    assert (len(job.records), job.alive) == (1, [])


def play(seed):
    job = Job(seed, size=2 + seed % 4, mode="restart", min_nodes=1 + seed % 3)
    rng = job.rng
    for _ in range(12):
        node = rng.choice([job.host, *job.alive])
        match rng.choice(["killed", "off", "leave", "suspend", "cut", "heal", "storage", "join"]):
            case "leave" if node.is_running:
                node.leave()
            case "suspend":
                node.suspended_until = job.now + rng.uniform(0, 30)
            case "cut":
                node.side, node.rejects = rng.choice([1, 2]), rng.random() < 0.5
            case "heal":
                node.side = 0
            case "storage":
                node.storage_fails_until = job.now + rng.uniform(0, 30)
            case "killed" | "off" as power:
                node.power = power
        if len(job.alive) < 3:
            job.add_node()
        job.advance(rng.choice([0.1, 1, 3, 12, 25]))
    for node in job.nodes.values():
        node.side = 0
    job.advance(60)
    if job.spec.min_nodes > 1:  # The remaining nodes may be too few, and wait for the host.
        job.advance(job.spec.unresponsive_timeout)
    assert job.is_united(), seed
    count = len(job.records)
    job.advance(30)
    assert len(job.records) == count, seed


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(1000), marks=pytest.mark.slow)])
def test_nodes_unite_after_random_faults(seeds):
    for seed in seeds:
        play(seed)
