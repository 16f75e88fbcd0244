"""`reknit run`: train a script on this node, beginning a job or joining one."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import uuid
from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config import socket_folder
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.launcher import output, torchrun_flags
from reknit.launcher.find_script import find


@app.command(
    context_settings={"allow_interspersed_args": False, "token_normalize_func": torchrun_flags.full_name},
    options_metavar="[OPTIONS]",
    epilog="All flags and PET_* variables of torchrun are accepted, including those not listed here. Every setting is "
    "also read from REKNIT_<NAME> and reknit.toml: see `reknit config show`.",
)
@verb
@options.with_settings
def run(
    settings: Settings,
    *,
    script: Annotated[
        str, typer.Argument(metavar="SCRIPT", help="Python script, or with -m a module.", show_default=False)
    ],
    args: Annotated[
        list[str] | None,
        typer.Argument(metavar="ARGS", help="All that follows goes to the script untouched.", show_default=False),
    ] = None,
) -> int:
    """Train SCRIPT on this node: begin a job, or join the one of that name as another node.

    Starts what is missing: a broker and four services for the job, unless `reknit up` or --nats has them. Ctrl-C stops
    the job politely, or drains this node if others take part; once more kills all that was started.
    """
    from reknit.launcher import rendezvous
    from reknit.launcher.launcher import Launch
    from reknit.launcher.run_spec import key_for, order_of, plane_of, random_name, take_secret

    flags = torchrun_flags.interpret(settings, unique_id=str(uuid.uuid4()))
    for note in flags.notes:
        output.note(note)
    found = find(script, tuple(args or ()), module=flags.module, no_python=flags.ranks.no_python)
    socket_folder.check()
    home = Home.at(settings.control.home)
    secret = take_secret(settings)
    meeting = None
    if flags.rendezvous is not None:
        meeting = rendezvous.locate(flags.rendezvous, job=flags.job, secret=secret, home=home, host=settings.node.host)
    folder = home.job(meeting.job if meeting else flags.job or random_name(found.stem))
    unknown = not folder.path.exists()
    launch = None
    with contextlib.ExitStack() as stack:
        if flags.job and not settings.job.job and settings.job.nnodes.most == 1:
            # As with torchrun, single-node commands that share an --rdzv-id are independent of each other.
            folder.make()
            if not stack.enter_context(folder.reserve()):
                folder, unknown = home.job(random_name(flags.job)), True
        at = plane_of(settings, home, folder, meeting)
        key = key_for(home, at, folder.name)
        if key is not None:
            os.umask(0o077)  # checkpoints, cached data, logs: of this process and all that it starts
        folder.make()
        screen = output.Screen()
        try:
            order = order_of(settings, flags, found, folder, secret=secret, key=key, meeting=meeting)
            launch = Launch(order, folder, at, screen)
            return asyncio.run(launch.run())
        finally:
            screen.close()
            # If no run started, `reknit status` must not find a job. Another node may share the directory, though.
            if unknown and not (launch and launch.taking_part) and not folder.controlled:
                shutil.rmtree(folder.path, ignore_errors=True)
