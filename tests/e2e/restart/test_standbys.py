"""A restarted rank comes from a standby process, and sees what the same rank sees under
torchrun.
"""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from harness.job import torchrun
from harness.sandbox import Command, Sandbox, with_memory_limit
from harness.waiting import TIMEOUT, until
from support.restart_jobs import READY

PACKAGE = """
import os, random, sys, threading, time
threading.Thread(target=time.sleep, args=(10**6,), daemon=True).start()
device = open("/dev/zero", "rb")
seen = {name: os.environ.get(name) for name in ("RANK", "WORLD_SIZE", "BY_SCRIPT")}
seen["argv"] = sys.argv[1:]
os.environ["BY_PACKAGE"] = "1"
random.random()
if os.path.exists("fail-in-standby") and "MASTER_PORT" not in os.environ:
    raise KeyError("MASTER_PORT")
"""
SCRIPT = """
import json, os, random, sys, time
preloaded = [name for name in ("torch", "eager", "seeded", "sibling") if name in sys.modules]
before = os.environ.get("BY_SCRIPT")
import torch, torch.distributed as dist
os.environ["BY_SCRIPT"] = os.environ["RANK"]
import sibling, eager
random.seed(0)
import seeded
dist.init_process_group("gloo")
seen = {
    "package": eager.seen, "before": before, "after": os.environ["BY_PACKAGE"],
    "random": random.random(), "path": sys.path[0], "nice": os.nice(0),
    "oom": open("/proc/self/oom_score_adj").read(),
}
name = "{OUT}-{TORCHELASTIC_RESTART_COUNT}-{WORLD_SIZE}-{RANK}".format(**os.environ)
record = {"seen": seen, "hash": hash("text"), "preloaded": preloaded, "pid": os.getpid()}
with open(f"draft-{name}", "w") as file:
    json.dump(record, file)
os.rename(f"draft-{name}", name)
finish = torch.zeros(1)
while not finish.item():
    time.sleep(0.05)
    finish.fill_(os.environ["OUT"] == "torchrun" or os.path.exists("finish"))
    dist.all_reduce(finish)
dist.destroy_process_group()
"""
SCRIPT_WITHOUT_TORCH = """
import json, os, sys, time
preloaded = [name for name in ("harmless", "eager") if name in sys.modules]
before = os.environ.get("BY_SCRIPT")
os.environ["BY_SCRIPT"] = os.environ["RANK"]
import harmless, eager
seen = {"package": eager.seen, "before": before}
name = "{OUT}-{TORCHELASTIC_RESTART_COUNT}-{WORLD_SIZE}-{RANK}".format(**os.environ)
record = {"seen": seen, "hash": hash("text"), "preloaded": preloaded, "pid": os.getpid()}
with open(f"draft-{name}", "w") as file:
    json.dump(record, file)
os.rename(f"draft-{name}", name)
while not os.path.exists("finish"):
    time.sleep(0.05)
"""


@pytest.fixture
def environment(sandbox: Sandbox) -> dict[str, str]:
    (installed := sandbox.directory / "site-packages").mkdir()
    (installed / "eager.py").write_text(PACKAGE)
    (installed / "harmless.py").touch()
    (installed / "seeded.py").write_text("import random; random.random()")
    sandbox.script("sibling.py", "")
    sandbox.script("train.py", SCRIPT)
    return sandbox.env | {
        "PYTHONPATH": f"{installed}:{os.environ.get('PYTHONPATH', '')}",
        "OUT": "reknit",
    }


def ranks(
    sandbox: Sandbox, job: Command, attempt: int, size: int, out: str = "reknit"
) -> list[dict[str, Any]]:
    files = [sandbox.directory / f"{out}-{attempt}-{size}-{rank}" for rank in range(size)]

    def have_started() -> bool:
        has_exited = job.process.poll() is not None
        assert all(map(Path.exists, files)) or not has_exited, job.shown
        return all(map(Path.exists, files))

    until(have_started, f"attempt {attempt}", TIMEOUT, 0.1)
    return [json.loads(file.read_text()) for file in files]


def wait_until_ready(sandbox: Sandbox) -> None:
    def are_ready() -> bool:
        return {node["standbys"] for node in sandbox.json("status")["nodes"] if node["up"]} == {
            "ready"
        }

    until(are_ready, "the standbys", every=2.0)


def finish(sandbox: Sandbox, job: Command) -> None:
    sandbox.open("finish")
    assert job.wait(TIMEOUT) == 0, job.shown
    sandbox.assert_no_processes()


def test_restarted_ranks_see_what_they_see_under_torchrun(
    sandbox: Sandbox, environment: dict[str, str]
) -> None:
    command = [*torchrun(2), "train.py", "--x"]
    peer = sandbox.spawn(command, env=environment | {"OUT": "torchrun"})
    expected = [rank["seen"] for rank in ranks(sandbox, peer, 0, 2, "torchrun")]
    assert peer.wait(TIMEOUT) == 0, peer.shown
    job = sandbox.start(
        "run", "--max-restarts=10", "--nproc-per-node=2", "train.py", "--x", env=environment
    )
    running = ranks(sandbox, job, 0, 2)
    assert [(rank["seen"], rank["preloaded"]) for rank in running] == [
        (seen, []) for seen in expected
    ]
    job.until(READY)
    for attempt in (1, 2):
        standbys = set(sandbox.pids("reknit standby"))
        if attempt == 2:  # A standby that dies is replaced.
            os.kill(killed := standbys.pop(), signal.SIGKILL)
            until(
                lambda: len(set(sandbox.pids("reknit standby")) - {killed}) == 2,
                "a new standby",
                TIMEOUT,
                0.2,
            )
            wait_until_ready(sandbox)
            standbys = set(sandbox.pids("reknit standby"))
        os.kill(running[1]["pid"], signal.SIGKILL)
        running = ranks(sandbox, job, attempt, 2)
        assert [rank["seen"] for rank in running] == expected
        assert [rank["preloaded"] for rank in running] == [["torch", "eager"]] * 2
        assert {rank["pid"] for rank in running} == standbys
        wait_until_ready(sandbox)
    assert "standbys" in sandbox.call("status").shown
    finish(sandbox, job)


def test_standby_is_not_used_with_another_world_size(
    sandbox: Sandbox, environment: dict[str, str]
) -> None:
    sandbox.script("train.py", SCRIPT_WITHOUT_TORCH)
    flags = "run", "--job=resized", "--nnodes=1:2", f"--last-call={TIMEOUT}"
    job = sandbox.start(*flags, "--node=a", "train.py", env=environment)
    until(lambda: sandbox.pids("reknit worker resized/a-0"), "the first node", TIMEOUT, 0.2)
    lost = sandbox.start(*flags, "--node=b", "train.py", env=environment)
    before = ranks(sandbox, job, 0, 2)
    job.until(READY)
    lost.signal(signal.SIGKILL)
    (rank,) = ranks(sandbox, job, 1, 1)
    assert (rank["seen"]["package"]["WORLD_SIZE"], rank["seen"]["before"], rank["preloaded"]) == (
        "1",
        None,
        [],
    )
    assert rank["hash"] == before[0]["hash"]
    finish(sandbox, job)


def test_planned_resizes_use_standbys_for_the_new_ranks(
    sandbox: Sandbox, environment: dict[str, str]
) -> None:
    sandbox.script("train.py", SCRIPT.replace('os.environ["BY_SCRIPT"] = os.environ["RANK"]', ""))
    flags = "run", "--job=resized", "--nnodes=1:2", "--last-call=0", "--grow-after=0"
    job = sandbox.start(*flags, "--node=a", "train.py", env=environment)
    job.until(READY)

    def assert_prepared(size: int) -> None:
        started = ranks(sandbox, job, 0, size)
        seen = [
            (rank["seen"]["package"]["RANK"], rank["seen"]["package"]["WORLD_SIZE"])
            for rank in started
        ]
        assert seen == [(str(rank), str(size)) for rank in range(size)]
        assert [rank["preloaded"] for rank in started] == [["torch", "eager"]] * size
        for file in sandbox.directory.glob("reknit-0-*"):
            file.unlink()

    (sandbox.directory / "reknit-0-1-0").unlink()
    other = sandbox.start(*flags, "--node=b", "train.py", env=environment)
    assert_prepared(2)
    sandbox.call("scale", "3", "--job=resized")
    assert_prepared(3)
    sandbox.call("drain", "b", "--job=resized")
    assert other.wait(TIMEOUT) == 0, other.shown
    until(lambda: list(sandbox.directory.glob("reknit-0-*")), "the last attempt", TIMEOUT, 0.1)
    assert_prepared(int(next(sandbox.directory.glob("reknit-0-*")).name.split("-")[2]))
    finish(sandbox, job)


def test_standby_imports_torch_itself_if_the_script_configures_it(
    sandbox: Sandbox, environment: dict[str, str]
) -> None:
    """The script also compiles a function, which imports modules while torch is tracing."""
    script = SCRIPT.replace(
        "import torch,", 'os.environ["OMP_NUM_THREADS"] = "2"\nimport torch,'
    ).replace(
        "seen = {",
        'torch.compile(torch.sin, backend="aot_eager")(torch.ones(1))\n'
        'seen = {"threads": torch.get_num_threads(),',
    )
    sandbox.script("train.py", script)
    job = sandbox.start(
        "run", "--max-restarts=10", "train.py", env=environment | {"OMP_NUM_THREADS": "1"}
    )
    (first,) = running = ranks(sandbox, job, 0, 1)
    for attempt in (1, 2):
        until(lambda: sandbox.pids("reknit standby"), "a standby", TIMEOUT, 0.2)
        wait_until_ready(sandbox)
        os.kill(running[0]["pid"], signal.SIGKILL)
        running = ranks(sandbox, job, attempt, 1)
        assert (running[0]["seen"], running[0]["preloaded"]) == (first["seen"], ["torch", "eager"])
    finish(sandbox, job)


def test_import_that_fails_in_a_standby_is_left_to_the_script(
    sandbox: Sandbox, environment: dict[str, str]
) -> None:
    sandbox.script("train.py", SCRIPT_WITHOUT_TORCH)
    sandbox.open("fail-in-standby")
    job = sandbox.start("run", "--max-restarts=10", "train.py", env=environment)
    job.until("a standby process cannot import eager: KeyError: 'MASTER_PORT'")
    job.until(READY)
    os.kill(ranks(sandbox, job, 0, 1)[0]["pid"], signal.SIGKILL)
    assert ranks(sandbox, job, 1, 1)[0]["preloaded"] == ["harmless"]
    finish(sandbox, job)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ({"REKNIT_PRELOAD": "0"}, ""),
        (with_memory_limit(64), "standby processes are turned off"),
    ],
)
def test_standbys_can_be_off(
    sandbox: Sandbox, environment: dict[str, str], setting: dict[str, str], message: str
) -> None:
    job = sandbox.start("run", "--max-restarts=10", "train.py", env=environment | setting)
    (first,) = ranks(sandbox, job, 0, 1)
    if message:
        job.until(message)
    until(
        lambda: sandbox.json("status")["nodes"][0]["standbys"] == "off", "the status", TIMEOUT, 0.5
    )
    os.kill(first["pid"], signal.SIGKILL)
    assert "eager" not in ranks(sandbox, job, 1, 1)[0]["preloaded"]
    finish(sandbox, job)
