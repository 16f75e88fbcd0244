"""Computes the soak test's references: a run without failures, and the sample ledger."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from benchlib import marked_scripts
from benchlib.job import NAME, SCRIPTS
from benchlib.soak import unattended
from benchlib.soak.cluster import Cluster
from benchlib.soak.commands import wait_for
from benchlib.soak.records import Records
from harness.job import torchrun
from harness.sandbox import REKNIT
from workloads.soak_records import HISTORY_FILE, write_length


async def failure_free_records(cluster: Cluster, steps: int) -> Records:
    """Train `steps` steps without reknit, and return the records.

    The script of an unattended job runs under torchrun. The others have a loop in one process.
    """
    directory = cluster.directory / "reference"
    directory.mkdir()
    records = Records(directory)
    if isinstance(cluster, unattended.UnattendedCluster):
        write_length(directory, steps)
        modules = (SCRIPTS / "soak_model.py", SCRIPTS / "soak_records.py")
        script = marked_scripts.install(unattended.SCRIPT, modules, directory, with_reknit=False)
        command = [*torchrun(cluster.training_nodes), str(script), str(directory), "0"]
    elif cluster.mode == "ring":
        write_length(directory, steps)
        command = [sys.executable, str(SCRIPTS / "soak_plain_loop.py"), str(directory)]
    else:
        write_history(directory, cluster.observer.records, steps)
        command = [sys.executable, str(SCRIPTS / "soak_restart_reference.py"), str(directory)]
    code, log = await _run(cluster, "reference", command, seconds=300.0 + steps)
    if code:
        raise OSError(f"the reference run exited with code {code}; see {log}")
    records.update()
    return records


def write_history(directory: Path, run: Records, steps: int) -> None:
    """Write the world sizes at which a run has completed each step, and the resulting digests."""
    history = []
    for step in range(steps):
        sizes = [size for size, execution in run.executions[step].items() if execution.is_complete]
        history.append({"sizes": sizes, "digests": sorted(run.digests.get(step, ()))})
    (directory / HISTORY_FILE).write_text(json.dumps(history))


async def ledger_problems(cluster: Cluster, steps: int) -> list[str]:
    """Return the problems that `reknit ledger verify` finds in a completed run in ring mode."""
    command = [
        *REKNIT,
        "ledger",
        "verify",
        f"--job={NAME}",
        f"--nats={cluster.service_key}",
        "--json",
    ]
    # The shell keeps the command's warnings out of the JSON document.
    code, log = await _run(
        cluster, "ledger", ["sh", "-c", '"$@" > ledger.json', "sh", *command], seconds=700.0
    )
    try:
        proof = json.loads((cluster.directory / "ledger.json").read_text())
    except ValueError:
        return [f"`reknit ledger verify` exited with code {code}; see {log}"]
    problems = [f"ledger: {problem}" for problem in proof["problems"]]
    return (
        problems
        if proof["steps"] == steps
        else [*problems, f"the ledger has {proof['steps']} of {steps} steps"]
    )


async def _run(
    cluster: Cluster, name: str, command: Sequence[str], seconds: float
) -> tuple[int, Path]:
    """Run a command outside the simulated machines, and return its exit code and its log file."""
    directory = cluster.directory
    log = directory / "logs" / f"{name}.log"
    env = {
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "REKNIT_HOME": str(directory / "home"),
        "TMPDIR": str(directory),
    }
    process = cluster.sandbox.spawn(command, tag=name, log=log, variables=env, cwd=directory)
    await wait_for(f"the {name} command", lambda: not process.is_running, seconds)
    return process.wait(), log
