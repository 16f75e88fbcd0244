"""Validates a `reknit run` command, determines its job, and runs this node's `Launcher`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import uuid

from reknit._utils import output
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, RunFailed
from reknit.checkpoint.storage import call_within
from reknit.config.home import Home
from reknit.config.resolve import check_spelling, restrict_to_mode
from reknit.config.settings import Settings
from reknit.config.sockets import check_socket_directory
from reknit.config.torchrun_flags import interpret
from reknit.deploy import rendezvous

from .console import Console
from .job_name import JobNamer, rendezvous_name
from .launcher import Launcher
from .preemption import fit_grace_to_notice
from .preflight import apply_accelerate_config, find
from .probe import run_setup
from .repeated_command import AlreadyCompleted, ProgramInputs, has_other_inputs, skip_if_completed
from .repetitions import Repetitions
from .run_spec import build_launch_spec, checked_failover_directory, meets_in_directory, take_secret
from .slurm.allocation import Allocation, RepeatedSubmission
from .storage_checks import describe_volatility, usable_home


def run_node(settings: Settings, script_name: str, args: tuple[str, ...]) -> int:
    """Run this node's part of a job, and return the exit code of `reknit run`."""
    check_spelling(os.environ)
    settings, warnings = restrict_to_mode(settings)
    home = usable_home(settings.home)
    if home.is_fallback:
        os.environ["REKNIT_HOME"] = str(home.root)  # Child processes must use it too.
    command = (script_name, *args)
    repetitions = Repetitions(settings, command, home)
    slurm = Allocation(settings, command, home, repetitions.count) if settings.job.slurm else None
    if not slurm or slurm.is_first:
        for warning in warnings:
            output.warn(warning)
    if not slurm:
        return _run_without_slurm(settings, command, home, repetitions)

    try:
        slurm.skip_if_completed()
        code, launcher = _launch(slurm.configure(), command, home, repetitions, slurm)
    except AlreadyCompleted as notice:
        if slurm.is_first:
            output.warn(str(notice))
            slurm.record_final("completed")
        repetitions.record_success()
        return 0
    except RepeatedSubmission as error:
        if slurm.is_first:
            output.fail(error)
            slurm.record_final("ended")
        return error.exit_code
    except ReknitError as error:
        is_temporary = error.exit_code == ControlPlaneUnreachable.exit_code
        if slurm.is_first and not is_temporary:
            # Without a record, the other nodes would assume that this node has died, and requeue.
            slurm.record_final("ended")
            raise
        output.fail(error)
        return slurm.finish_without_rendezvous()
    return slurm.finish(launcher.run, code)


def _run_without_slurm(
    settings: Settings, command: tuple[str, ...], home: Home, repetitions: Repetitions
) -> int:
    try:
        code, launcher = _launch(settings, command, home, repetitions)
        while launcher.must_rejoin or launcher.must_repeat:
            # The run has already applied these options. Repeating them would discard its progress.
            for name, value in {"resume": "auto", "rollback_to": None, "skip_steps": ""}.items():
                settings = settings.with_value(name, value, "default")
            run = launcher.run.spec.run if launcher.run and launcher.must_rejoin else ""
            if launcher.must_repeat:
                output.note("repeating the command, which runs the code after the training")
            code, launcher = _launch(settings, command, home, repetitions, rejoined_run=run)
    except AlreadyCompleted as notice:
        output.warn(str(notice))
        repetitions.record_success()
        return 0
    return code


def _launch(
    settings: Settings,
    command: tuple[str, ...],
    home: Home,
    repetitions: Repetitions,
    slurm: Allocation | None = None,
    *,
    rejoined_run: str = "",
) -> tuple[int, Launcher]:
    """Take part in a run, and in a new one if the workers find that it cannot be resumed."""
    code, launcher = _launch_once(
        settings, command, home, repetitions, slurm, rejoined_run=rejoined_run
    )
    run = launcher.run
    if not run or not (run.spec.follows_early_end or launcher.kept_output):
        return code, launcher
    is_refused = code == RunFailed.exit_code and has_other_inputs(run.spec, run.job)
    if (kept := launcher.kept_output) and (run.status.finished or run.spec.max_nodes == 1):
        with contextlib.suppress(ReknitError, OSError):  # The next resume restores the files.
            call_within(kept.undo if is_refused else kept.restore, "output_dir")
    if is_refused and run.spec.follows_early_end:
        settings = settings.with_value("resume", "never", "default")
        return _launch_once(settings, command, home, repetitions, slurm)
    return code, launcher


def _launch_once(
    settings: Settings,
    command: tuple[str, ...],
    home: Home,
    repetitions: Repetitions,
    slurm: Allocation | None = None,
    *,
    rejoined_run: str = "",
) -> tuple[int, Launcher]:
    is_quiet = bool(slurm and not slurm.is_first)  # Slurm writes all nodes' output to one file.
    settings = fit_grace_to_notice(apply_accelerate_config(settings))
    flags = interpret(settings, unique_id=str(uuid.uuid4()))
    for note in () if is_quiet else flags.notes:
        output.note(note)
    if os.environ.get("TORCHELASTIC_ENABLE_FILE_TIMER") == "1" and not is_quiet:
        output.note(
            "TORCHELASTIC_ENABLE_FILE_TIMER has no effect: reknit starts no timer server and does "
            "not set TORCHELASTIC_TIMER_FILE; use --stuck-after to restart hung workers"
        )
    script = find(command[0], command[1:], module=flags.module, no_python=flags.ranks.no_python)
    check_socket_directory()
    secret = take_secret(settings)

    namer = JobNamer(settings, flags, script, home)
    role = None
    if flags.rendezvous:  # Only the host reserves a name, and the other nodes receive it.
        expected_job = settings.job.job or rendezvous_name(flags.job, flags.rendezvous)
        role = rendezvous.locate(
            flags.rendezvous,
            job_id=flags.job,
            choose_name=namer.reserve,
            secret=secret,
            home=home,
            local_address=settings.node.host,
            is_quiet=is_quiet,
            checkpoint_dir=checked_failover_directory(settings, expected_job, has_endpoint=True),
            expected_job=expected_job,
        )
    elif meets_in_directory(settings, home, secret):
        role = rendezvous.meet_in_directory(
            checked_failover_directory(settings, settings.job.job, has_endpoint=False),
            settings.job.job,
            secret=secret,
            home=home,
            local_address=settings.node.host,
            port=settings.control.port,
        )
    job, resumes = (role.job, role.resumes) if role else namer.reserve()
    directory = home.job(job)
    is_new_job = not directory.path.exists() or namer.created_directory == directory

    launcher: Launcher | None = None
    console = Console(settings.options.grace, is_quiet=is_quiet)
    try:
        launch = build_launch_spec(
            settings,
            flags,
            script,
            directory,
            rendezvous=role,
            secret=secret,
            resumes=resumes,
            has_slurm_claim=bool(namer.slurm_claim),
            repetition=repetitions.count,
        )
        launch.rejoined_run = rejoined_run
        launch.may_be_late |= bool(rejoined_run)
        skip_if_completed(launch, None if rejoined_run else run_setup)
        program_inputs = ProgramInputs(launch)
        is_default = settings.options.checkpoints and not settings.checkpoint.checkpoint_dir
        volatility = describe_volatility(directory.checkpoints) if is_default else ""
        is_moved = launch.spec.checkpoint_dir != str(directory.checkpoints)
        if volatility and not (launch.spec.checkpoint_fault or is_moved):
            console.checkpoint_warning = f"warning: {volatility}, because REKNIT_HOME is temporary"
        if slurm:
            launch.spec = slurm.describe_run(launch.spec)
            slurm.announce(launch.spec.checkpoint_dir, job)
        launcher = Launcher(launch, console, slurm)
        namer.record_start(directory)
        code = asyncio.run(launcher.main())
        left_loop_early = bool(launcher.run and launcher.run.status.left_loop_early)
        namer.record_exit(directory, code, left_loop_early=left_loop_early)
        if code == 0:
            if launcher.run and launcher.has_entered_run:
                program_inputs.record(launcher.run.spec)
            repetitions.record_success(left_loop_early=left_loop_early)
        return code, launcher
    finally:
        console.close()
        # If no run started, `reknit status` must not find a job, unless another node uses it.
        if is_new_job and not (launcher and launcher.has_entered_run):
            directory.discard_unless_shared()
        namer.name_lock.close()
