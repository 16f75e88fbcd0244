"""Tests for torchrun compatibility without processes: flags, job names and joining an existing
run.
"""

from __future__ import annotations

import argparse
import functools
import re
import signal
from pathlib import Path
from typing import Any

import msgspec
import pytest
import typer.main
from torch.distributed.argparse_util import check_env, env
from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint
from torch.distributed.run import get_args_parser

from reknit._utils.errors import UsageError
from reknit.cli.app import application
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.config.settings import SETTINGS, Settings, env_names
from reknit.config.torchrun_flags import (
    Rendezvous,
    TorchrunConfig,
    interpret,
    name_from,
    parse_endpoint,
)
from reknit.config.value_types import InvalidValueError, NodeRange, convert
from reknit.deploy import local_addresses, rendezvous
from reknit.events import AgentJoined, AgentLeft, Event, JobFinished, JobSubmitted
from reknit.events.subjects import valid_name
from reknit.job.run import join_policy, lifecycle
from reknit.job.run.join_policy import ExitDecision, JoinDecision, JoiningNode, StartDecision

ROOT = Path(__file__).parents[3]
ACTIONS = [
    action
    for action in get_args_parser()._actions
    if action.option_strings and action.dest != "help"
]
SETTING_OF = {"local_addr": "host", "shutdown_timeout": "grace"}


@functools.cache
def command_group() -> Any:
    return typer.main.get_command(application("run"))


def parse(*argv: str) -> dict[str, Any]:
    """Return the parameter values that ``reknit run`` parses from the given arguments."""
    group = command_group()
    parent = group.make_context("reknit", ["run"])
    return dict(
        group.commands["run"].make_context("run", [*argv, "train.py"], parent=parent).params
    )


def settings_of(command: str, **variables: str) -> Settings:
    flags = {
        name: value
        for name, value in parse(*command.split()).items()
        if name in SETTINGS and value not in ([], ())
    }
    return resolve(flags, variables, Path(__file__).parent)


def interpreted(command: str, **variables: str) -> TorchrunConfig:
    return interpret(settings_of(command, **variables), unique_id="unique")


@pytest.mark.parametrize("action", ACTIONS, ids=lambda action: action.dest)
@pytest.mark.slow
def test_every_torchrun_flag_and_variable_is_accepted(action: argparse.Action) -> None:
    name = SETTING_OF.get(action.dest, action.dest)
    for flag in action.option_strings:
        if action.nargs == 0:
            assert parse(flag)[name] is True
        else:
            assert parse(flag, "1")[name] == "1"
            assert parse(f"{flag}=a_b" if flag.startswith("--") else f"{flag}a_b")[name] == "a_b"
    if isinstance(action, env | check_env):
        assert f"PET_{action.dest.upper()}" in env_names(name)


def test_flags_can_be_abbreviated() -> None:
    parsed = parse("--nnode=2", "--nproc_per", "3", "--node", "a", "--node_r=1")
    assert [parsed[name] for name in ("nnodes", "nproc_per_node", "node", "node_rank")] == [
        "2",
        "3",
        "a",
        "1",
    ]


def test_documentation_lists_every_torchrun_flag() -> None:
    documented = set(re.findall(r"`([\w-]+)", (ROOT / "docs/reference/settings.md").read_text()))
    flags = {flag for action in ACTIONS for flag in action.option_strings if "_" not in flag}
    assert flags <= documented


@pytest.mark.parametrize(
    ("command", "expected", "node_rank"),
    [
        ("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint a", Rendezvous("a", 29400), -1),
        (
            "--nnodes 2 --rdzv-backend c10d --node-rank 1 --master-addr a",
            Rendezvous("localhost", 29400),
            -1,
        ),
        ("--nnodes 1:2 --rdzv-endpoint [::1]:5", Rendezvous("::1", 5), 0),
        ("--nnodes 2 --node-rank 0 --master-addr a", Rendezvous("a", 29500, is_host=True), 0),
        (
            "--nnodes 2 --node-rank 1 --master-addr a --rdzv-endpoint b:5",
            Rendezvous("b", 5, is_host=False),
            1,
        ),
        ("--nnodes 2", Rendezvous("127.0.0.1", 29500), 0),
        ("--nnodes 2 --job j", None, -1),
        ("--nnodes 2 --rdzv-endpoint localhost:0", None, -1),
        ("--nnodes 2 --standalone --rdzv-endpoint a:5 --node-rank 1", None, -1),
        ("--nnodes 2 --nats b --master-addr a --node-rank 1", None, 1),
        ("--rdzv-backend c10d --rdzv-endpoint a:5", None, -1),
    ],
)
def test_rendezvous_follows_torchrun_precedence(
    command: str, expected: Rendezvous | None, node_rank: int
) -> None:
    flags = interpreted(command)
    assert (flags.rendezvous, flags.ranks.node_rank) == (expected, node_rank)


@pytest.mark.parametrize(
    "endpoint", ["a", "a.b-c:1", "10.0.0.1:65535", "[::1]", "[::1]:0", "::1:5", " a:5 "]
)
def test_endpoint_is_parsed_as_torch_parses_it(endpoint: str) -> None:
    assert parse_endpoint(endpoint) == parse_rendezvous_endpoint(endpoint, 29400)


@pytest.mark.parametrize(
    ("command", "run_id", "job", "master_port"),
    [
        ("", "unique", "", 0),
        ("--standalone --rdzv-id x --master-port 5", "unique", "", 0),
        ("--master-port 5", "none", "", 5),
        ("--rdzv-endpoint localhost:5", "none", "", 5),
        ("--rdzv-backend c10d --rdzv-endpoint localhost:5", "none", "", 0),
        ("--nnodes 2 --master-port 5", "none", "", 0),
        ("--rdzv-id x", "x", "x", 0),
        ("--rdzv-id x --job j", "x", "j", 0),
    ],
)
def test_run_id_job_name_and_master_port(
    command: str, run_id: str, job: str, master_port: int
) -> None:
    flags = interpreted(command)
    assert (flags.ranks.run_id, flags.job, flags.ranks.master_port) == (run_id, job, master_port)


def test_any_rdzv_id_gives_a_distinct_valid_job_name() -> None:
    ids = ["a.b", "a/b", "a-b", "-a", "..", "训练", "\udcff", "x" * 200, "x" * 201]
    assert len({valid_name(name_from(text), "job") for text in ids}) == len(ids)


def test_rdzv_conf_sets_timeouts_and_host() -> None:
    flags = interpreted(
        "--nnodes 2 --rdzv-conf join_timeout=7,last_call_timeout=9,is_host=f,read_timeout=1"
    )
    assert (flags.rendezvous, flags.last_call) == (
        Rendezvous("127.0.0.1", 29500, is_host=False, timeout=7),
        9,
    )
    assert [note.partition(":")[0] for note in flags.notes] == [
        "--rdzv-conf read_timeout has no effect"
    ]
    assert interpreted("--last-call 1 --rdzv-conf last_call_timeout=9").last_call == 1


@pytest.mark.parametrize(
    "command",
    [
        "--monitor-interval 5",
        "--start-method fork",
        "--event-log-handler console",
        "--logs-specs custom",
        "--rdzv-backend etcd",
        "--node-rank 1 --rdzv-backend c10d",
        "--rdzv-endpoint a --standalone",
        "--master-addr a --nnodes 2 --nats b",
    ],
)
def test_flag_without_effect_gives_one_note(command: str) -> None:
    (note,) = interpreted(command).notes
    assert note.startswith(f"{command.split(maxsplit=1)[0]} has no effect: ")


def test_rank_options_are_parsed() -> None:
    command = (
        "-r 3 -t 0:1,1:2 --duplicate-stdout-filters a,,b,c --signals-to-handle SIGUSR1 "
        "--virtual-local-rank"
    )
    ranks = interpreted(command, PET_LOCAL_RANKS_FILTER="0,2").ranks
    assert (ranks.redirects, ranks.tee, ranks.local_ranks_filter) == ({-1: 3}, {0: 1, 1: 2}, (0, 2))
    assert (ranks.duplicate_stdout_filters, ranks.virtual_local_rank) == (("a,b", "c"), True)
    assert set(ranks.stop_signals) == {signal.SIGUSR1, signal.SIGTERM, signal.SIGINT}


def test_shutdown_timeout_sets_the_grace_period() -> None:
    assert settings_of("", TORCH_ELASTIC_SHUTDOWN_TIMEOUT="7").options.grace == 7
    assert (
        settings_of("--shutdown_timeout 8", TORCH_ELASTIC_SHUTDOWN_TIMEOUT="7").options.grace == 8
    )


def test_restart_mode_uses_every_flag_of_torchrun() -> None:
    for action in ACTIONS:
        declared = SETTINGS[SETTING_OF.get(action.dest, action.dest)]
        assert all(
            "restart" in modes for modes in (declared.modes, *declared.value_modes.values())
        ), action.dest


def test_host_advertises_external_address_when_its_name_resolves_to_loopback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve_name = local_addresses.socket.getaddrinfo
    monkeypatch.setattr(
        local_addresses.socket,
        "getaddrinfo",
        lambda host, *args, **kwargs: resolve_name(
            "127.0.1.1" if host == "node0" else host, *args, **kwargs
        ),
    )
    meeting = rendezvous.locate(
        Rendezvous("node0", 5),
        job_id="",
        choose_name=lambda: ("j", False),
        secret="5f1c9be07a3d48c2b6e09d7f41a8c3e5",
        home=Home(tmp_path),
        local_address="",
    )
    assert (meeting.may_host, meeting.address) == (True, local_addresses.external_address())


SUBMITTED = JobSubmitted(run="old", script="a.py", mode="restart", min_nodes=2, max_nodes=2)
OTHER_COMMAND = JobSubmitted(run="new", script="a.py", args=("--other",), mode="restart")
JOINED = AgentJoined(node="a", run="old", host="h", pid=1, nproc=1, identity="job-uid")
RING = msgspec.structs.replace(SUBMITTED, mode="ring")


def decide(
    joining_node: JoiningNode, *events: Event, alive: str = "", spec: JobSubmitted = SUBMITTED
) -> StartDecision | JoinDecision | ExitDecision:
    run_state = lifecycle.RunState()
    for seq, event in enumerate((spec, JOINED, *events), 1):
        run_state = lifecycle.apply_event(run_state, event, seq)
    return join_policy.decide_join(
        "j", run_state, joining_node, alive.split(), has_launcher=bool(alive)
    )


def test_abandoned_run_is_replaced_unless_it_is_in_ring_mode() -> None:
    assert decide(JoiningNode(OTHER_COMMAND, "a"), AgentLeft(node="a")) == StartDecision(
        OTHER_COMMAND, 1, canceled_run="old"
    )
    assert decide(JoiningNode(RING, "a"), AgentLeft(node="a"), spec=RING) == JoinDecision(
        RING, "a", interrupted=True
    )


def test_rendezvous_admits_spares_and_other_arguments_unless_run_is_in_ring_mode() -> None:
    joining_node = JoiningNode(OTHER_COMMAND, "c", rendezvous=True)
    assert decide(joining_node, alive="a b") == JoinDecision(SUBMITTED, "c", interrupted=False)
    with pytest.raises(UsageError, match="argument 1"):
        decide(
            JoiningNode(msgspec.structs.replace(OTHER_COMMAND, mode="ring"), "c", rendezvous=True),
            alive="a",
            spec=RING,
        )
    with pytest.raises(UsageError, match="argument 1"):
        decide(JoiningNode(OTHER_COMMAND, "c"), alive="a")


def test_node_is_late_for_completed_run_only_when_run_id_matches() -> None:
    end = JobFinished(run="old", outcome="completed")
    assert isinstance(decide(JoiningNode(SUBMITTED, "b"), end), StartDecision)
    assert decide(JoiningNode(SUBMITTED, "b", identity="job-uid"), end) == ExitDecision(end)


@pytest.mark.parametrize("rendezvous", [False, True])
@pytest.mark.parametrize(("job", "command"), [(RING, SUBMITTED), (SUBMITTED, RING)])
def test_node_in_a_different_mode_is_rejected(
    job: JobSubmitted, command: JobSubmitted, rendezvous: bool
) -> None:
    with pytest.raises(UsageError, match="--ring"):
        decide(JoiningNode(command, "c", rendezvous=rendezvous), alive="a", spec=job)


def test_node_range_that_overflows_is_rejected() -> None:
    with pytest.raises(InvalidValueError):
        convert(f"1:{2**64}", NodeRange)
