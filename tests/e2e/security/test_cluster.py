"""docs/security.md, command by command, with a home for each machine."""

from __future__ import annotations

import os
import re
import shutil
import signal
from pathlib import Path

import pytest
from selenium.webdriver.common.by import By

from support.agents import until
from support.launchers import Command, Place
from support.runs.tiny import TINY
from support.servers.browser import chromium

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
OBJECTS = """
import argparse, torch, torch.distributed as dist
dist.init_process_group("gloo")
said = [argparse.Namespace(lr=0.1 + dist.get_rank())]
dist.broadcast_object_list(said, 0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=said[0].lr)
data = torch.ones(32, 4)
for x in torch.utils.data.DataLoader(data, 4, sampler=torch.utils.data.DistributedSampler(data)):
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()
def gathered():
    ranks = [None, None]
    dist.all_gather_object(ranks, {"rank": dist.get_rank(), "x": "x" * (9 * dist.get_rank())})
    return [(one["rank"], len(one["x"])) for one in ranks]
print(said, gathered(), dist.distributed_c10d._unpickler.__name__)
"""


def copy_keys(place: Place, *args: str) -> None:
    for file in place.call("secure", *args).out:
        shutil.copy(file, place.folder)


def on(place: Place, machine: str) -> dict[str, str]:
    return place.env | {"REKNIT_HOME": f"{place.home}-{machine}"}


def state(run: Command) -> str:
    assert run.wait(120) == 0, run.shown
    assert "forbids" not in run.shown
    return re.search(r"state (\w{16})", run.shown)[1]


def test_three_machines_with_a_rotation_and_a_death_give_the_bits_of_a_calm_open_run(place: Place) -> None:
    train = (str(place.script("tiny.py", TINY.replace("0.05", "0.5"))), "gate", "200")
    place.call("secure", "init")
    place.call("up")
    for args in (["lab"], ["rented", "--job", "t"], ["anna", "--role", "reader", "--job", "t"], ["lost"]):
        copy_keys(place, "node", *args)
    flags = ("--job", "t", "--nnodes", "2:3", "--last-call", "60", "--no-lanes", *train)
    runs = [
        place.start("run", "--nats", f"{key}.json", "--node", node, *flags, env=on(place, node))
        for node, key in (("a", "lab"), ("b", "lab"), ("c", "rented"))
    ]
    runs[0].until("loss ", 120)

    def active() -> dict[str, int]:
        workers = place.json("status", "--nats", "anna.json")["workers"]
        return {one["worker"]: one["pid"] for one in workers if one["state"] == "active"}

    before, worlds = active(), place.json("status", "--membership", "--history", "--nats", "lost.json")
    copy_keys(place, "rotate", "--revoke", "lost")
    copy_keys(place, "rotate", "--finish")
    assert "replaced by a rotation" in place.call("status", "--nats", "lost.json", code=77).shown
    assert "forbids" in place.call("stop", "--nats", "anna.json", code=77).shown
    for verb in (
        ["status", "--nodes"],
        ["events"],
        ["alerts"],
        ["status", "--services"],
        ["shards", "ls"],
        ["checkpoints", "ls"],
    ):
        assert "forbids" not in place.call(*verb, "--nats", "anna.json", env=on(place, "anna")).shown
    assert (active(), place.json("status", "--membership", "--history", "--nats", "lab.json")) == (before, worlds)
    os.kill(before["b-0"], signal.SIGKILL)
    until(lambda: active().get("b-0") not in (None, before["b-0"]), "its replacement has the state", 120)
    place.open("gate")
    states = set(map(state, runs))
    assert states == {state(place.start("run", *train, env=on(place, "open")))}
    assert not any("forbids" in log.read_text() for log in place.home.rglob("logs/*.log"))


def test_a_script_for_torchrun_sends_its_objects_as_data_and_its_page_asks_for_the_token(place: Place) -> None:
    place.call("secure", "init")
    run = place.call("run", "--job", "t", "--nproc-per-node", "2", str(place.script("s.py", OBJECTS)), within=120)
    assert "[Namespace(lr=0.1)] [(0, 0), (1, 9)] _AsData" in run.shown
    page = place.start("page")
    page.until("Ctrl-C")
    page.until("http://")
    token = Path(re.search(r"it is in (\S+)", page.shown)[1]).read_text()
    with chromium() as browser:
        browser.get(page.out[0])
        until(lambda: browser.find_elements(By.NAME, "token"), "the question", 60)
        assert "completed" not in browser.title
        browser.find_element(By.NAME, "token").send_keys(token)
        until(lambda: "completed" in browser.title, "the job", 60)


def test_mistakes_are_told_with_the_next_thing_to_do(place: Place) -> None:
    place.script("s.py", "")
    assert "reknit secure init" in place.call("secure", "node", "a", code=2).shown
    place.call("up")
    assert "would stay open" in place.call("secure", "init", code=2).shown
    place.call("down")
    place.call("secure", "init")
    for args in (["a", "--job", "j"], ["r", "--role", "reader"], ["open"], ["torn"]):
        copy_keys(place, "node", *args, "--nats", "127.0.0.1:1")
    (place.folder / "open.json").chmod(0o644)
    os.truncate(place.folder / "torn.json", 900)
    for command, code, words in (
        ("secure node b", 2, "reknit up --host"),
        ("secure node ../b --nats x", 2, "not a valid name"),
        ("secure node b --job > --nats x", 2, "not a valid name"),
        ("secure node a --nats x", 2, "--revoke a"),
        ("secure rotate --finish", 2, "no rotation"),
        ("secure rotate --revoke control", 2, "no key"),
        ("run --nats a.json s.py", 77, "--job j"),
        ("run --nats r.json s.py", 77, "may only look"),
        ("service shards --nats a.json", 77, "not service"),
        ("status --nats open.json", 2, "chmod 600"),
        ("status --nats torn.json", 2, "cannot be read"),
    ):
        assert words in place.call(*command.split(), code=code).shown
