"""The entry point of `reknit run`, which validates the command and starts the launcher."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import shutil
import uuid

from reknit._utils import output
from reknit._utils.output import Screen
from reknit.config import socket_directory, torchrun_flags
from reknit.config.home import Home
from reknit.config.modes import restrict_to_mode
from reknit.config.settings import Settings
from reknit.deploy import rendezvous

from . import accelerate_config
from .command_records import CommandRecords
from .control_plane_location import locate_control_plane
from .credentials import key_for, take_secret
from .job_name import JobNamer, ReservedName
from .launcher import Launcher
from .run_spec import LaunchSpec, build_launch_spec
from .storage_checks import usable_home
from .user_script import find


def run_node(settings: Settings, script_name: str, args: tuple[str, ...]) -> int:
    """Run this node's part of a job, and return the exit code of `reknit run`."""
    settings, flags = _interpret_settings(settings)
    script = find(script_name, args, module=flags.module, no_python=flags.ranks.no_python)
    socket_directory.check()
    home = usable_home(Home.at(settings.control.home))
    if home.is_fallback:
        os.environ["REKNIT_HOME"] = str(home.root)  # Child processes must use it too.
    secret = take_secret(settings)

    with contextlib.ExitStack() as stack:
        namer = JobNamer(settings, flags, script, home, stack)
        records = CommandRecords(settings, script, home)
        reserved, rendezvous_role = _identify_job(
            settings, flags, home, namer=namer, records=records, secret=secret
        )
        directory = home.job(reserved.name if rendezvous_role is None else rendezvous_role.job)
        # This must precede `directory.make()`. Reserving the name may also have created it.
        is_new_job = not directory.path.exists() or reserved.created_directory == directory

        launcher = None
        screen = Screen()
        try:
            location = locate_control_plane(settings, home, directory, rendezvous_role)
            key = key_for(home, location.endpoint, directory.name)
            if key is not None:
                # Make checkpoints, cached data and logs private. Child processes inherit this.
                os.umask(0o077)
            directory.make()

            launch = build_launch_spec(
                settings,
                flags,
                script,
                directory,
                secret=secret,
                key=key,
                rendezvous_role=rendezvous_role,
            )
            host_resumes = rendezvous_role is not None and rendezvous_role.resumes
            launch = _with_resume_behavior(launch, settings, reserved, host_resumes=host_resumes)
            launcher = Launcher(launch, directory, location, screen)
            records.record_start(directory)
            code = asyncio.run(launcher.run())
            records.record_exit(
                directory, code, reserved.slurm_claim, left_loop_early=launcher.left_loop_early
            )
            return code
        finally:
            screen.close()
            # If no run started, `reknit status` must not find a job. Another node may share the
            # directory, though.
            has_entered_run = launcher is not None and launcher.has_entered_run
            if is_new_job and not has_entered_run and not directory.is_broker_locked:
                shutil.rmtree(directory.path, ignore_errors=True)


def _identify_job(
    settings: Settings,
    flags: torchrun_flags.TorchrunConfig,
    home: Home,
    *,
    namer: JobNamer,
    records: CommandRecords,
    secret: str,
) -> tuple[ReservedName, rendezvous.RendezvousRole | None]:
    """Return the job's name, and this node's role in the rendezvous if the command has one.

    In a rendezvous, only the host reserves a name. The other nodes receive that name.
    """
    # `rendezvous.locate` calls `reserve_as_host` only on the host, so this stays None elsewhere.
    reserved: ReservedName | None = None

    def reserve() -> ReservedName:
        name = namer.reserve()
        records.suggest_resume(name)
        return name

    def reserve_as_host() -> tuple[str, bool]:
        nonlocal reserved
        reserved = reserve()
        return reserved.name, reserved.resumes

    if flags.rendezvous is None:
        return reserve(), None

    role = rendezvous.locate(
        flags.rendezvous,
        job_id=flags.job,
        choose_name=reserve_as_host,
        secret=secret,
        home=home,
        local_address=settings.node.host,
    )
    has_explicit_name = bool(settings.job.job)  # A command with `--job` always resumes.
    return reserved or ReservedName(role.job, resumes=has_explicit_name), role


def _with_resume_behavior(
    launch: LaunchSpec, settings: Settings, reserved: ReservedName, *, host_resumes: bool
) -> LaunchSpec:
    """Return `launch` with the resume behavior of the job's name and of the rendezvous host."""
    # `launch.identity` defaults to Slurm's ID, which would skip this command if an identical one
    # has completed. A Slurm claim (a file) already identifies the job, so only `--run-id` applies.
    identity = settings.job.run_id if reserved.slurm_claim else launch.identity
    return dataclasses.replace(
        launch, auto_resume=reserved.resumes or host_resumes, identity=identity
    )


def _interpret_settings(settings: Settings) -> tuple[Settings, torchrun_flags.TorchrunConfig]:
    """Apply the mode, Accelerate's configuration and torchrun's flags, and print their notices."""
    settings, warnings = restrict_to_mode(settings)
    for warning in warnings:
        output.warn(warning)
    settings = accelerate_config.apply(settings)
    flags = torchrun_flags.interpret(settings, unique_id=str(uuid.uuid4()))
    for note in flags.notes:
        output.note(note)
    return settings, flags
