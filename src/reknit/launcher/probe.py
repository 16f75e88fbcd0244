"""Runs a script up to its first step in a private job, to learn its weights and its data.

That job has one node and a temporary state directory, so the real job never notices it. Its workers
change no existing file, as `reknit.worker.process.dry_setup` describes.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import tempfile
import time
from pathlib import Path

from msgspec.structs import replace

from reknit._utils.processes import die_with_parent
from reknit.checkpoint.input_records import InputRecords
from reknit.config.resolve import NOT_FOR_NEW_NODES, resolve
from reknit.config.torchrun_flags import interpret
from reknit.job.run.inputs import Inputs
from reknit.job.run.terms import RunRecord

from .console import Console
from .launcher import Launcher
from .repeated_command import SetupFailed
from .run_spec import LaunchSpec, build_launch_spec, new_run_id

_POLL_INTERVAL = 0.1
_TIMEOUT = 1800.0  # A setup may wait for other nodes, which will never arrive.
_COPIED_SETTINGS = ("ring", "attach", "slots", "seed", "threads", "module", "data_dir")


def run_setup(launch: LaunchSpec, last: RunRecord, recorded: Inputs) -> Inputs:
    """Return the inputs that the script loads with the seeds of the run `last`."""
    with tempfile.TemporaryDirectory(prefix="reknit-", ignore_cleanup_errors=True) as name:
        root, run = Path(name), new_run_id()
        context = multiprocessing.get_context("fork")
        child = context.Process(target=_run_job, args=(launch, last, recorded, root, run))
        child.start()
        try:
            records = InputRecords(str(root / "runs"), launch.job)
            deadline = time.monotonic() + _TIMEOUT
            while child.is_alive() and time.monotonic() < deadline:
                child.join(_POLL_INTERVAL)
                if inputs := records.read(run):
                    return inputs
        finally:
            child.kill()  # The processes of a job do not outlive its launcher.
            child.join()
        lines = (root / "output").read_text(errors="replace").splitlines()
        causes = [line for line in lines if "setup would" in line or "failed:" in line]
        raise SetupFailed(causes[0].removeprefix("reknit: ") if causes else "no step has started")


def _run_job(launch: LaunchSpec, last: RunRecord, recorded: Inputs, root: Path, run: str) -> None:
    die_with_parent(os.getppid())
    with (root / "output").open("w") as output, Path(os.devnull).open() as nothing:
        os.dup2(nothing.fileno(), 0)
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    # For example, no webhook must receive the alerts of this job.
    for name in {*NOT_FOR_NEW_NODES} - {"REKNIT_PRELOAD_MODULES"}:
        os.environ.pop(name, None)
    os.environ["REKNIT_HOME"] = str(root)

    flags = {"home": str(root), "checkpoint_dir": str(root / "runs"), "preload": False}
    settings = resolve(flags, {}, root)
    for name in filter(launch.settings.given, _COPIED_SETTINGS):
        settings = settings.with_value(name, launch.settings.value_of(name), "flag")
    if settings.mode == "restart":
        settings = settings.with_value("nproc_per_node", launch.spec.nproc_per_node, "flag")
    torchrun = interpret(settings, unique_id=run)
    probe = build_launch_spec(settings, torchrun, launch.script, settings.home.job(launch.job))
    probe.is_probe = True
    probe.spec = replace(
        probe.spec, run=run, first_run=last.first_run or last.run, setup_seed=recorded.setup_seed
    )
    asyncio.run(Launcher(probe, Console(settings.options.grace), None).main())
