"""`reknit run`: train a script on this node, beginning a job or joining one."""

from __future__ import annotations

import os
import shutil
from typing import Annotated

import typer

from reknit.cli import options, output
from reknit.cli.app import app, verb
from reknit.cli.launch.find_script import find
from reknit.core.bus import timer_coalescing
from reknit.core.errors import UsageError
from reknit.core.settings import socket_folder
from reknit.core.settings.home import Home
from reknit.core.settings.settings import Settings


def _meaningless(spelled: str, because: str) -> typer.models.OptionInfo:
    """A flag of torchrun that means nothing here: refused with the reason, rather than ignored."""

    def refuse(value: str | None) -> None:
        if value is not None:
            # said here, since a callback runs before the verb and so outside of its error handling
            output.fail(UsageError(f"{spelled} of torchrun has no meaning here", hint=because))
            raise typer.Exit(UsageError.exit_code)

    return typer.Option(spelled, callback=refuse, hidden=True)  # type: ignore[no-any-return]


_NO_RENDEZVOUS = "the job's name is all that nodes need to find each other at a broker: --job NAME --nats URL"


@app.command(
    context_settings={"allow_interspersed_args": False},
    options_metavar="[OPTIONS]",
    epilog="Every setting is read from REKNIT_<NAME>, torchrun's PET_<NAME> and reknit.toml too: `reknit config show`.",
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
    module: Annotated[bool, typer.Option("--module", "-m", help="SCRIPT is a module, as in python -m.")] = False,
    standalone: Annotated[
        bool, typer.Option("--standalone", help="A broker and services of the job's own, even if `reknit up` runs.")
    ] = False,
    _rdzv_backend: Annotated[str | None, _meaningless("--rdzv-backend", _NO_RENDEZVOUS)] = None,
    _rdzv_conf: Annotated[
        str | None, _meaningless("--rdzv-conf", "--last-call and --stuck-after are the times that count here")
    ] = None,
    _node_rank: Annotated[str | None, _meaningless("--node-rank", "nodes have names: --node NAME")] = None,
    _master_addr: Annotated[str | None, _meaningless("--master-addr", _NO_RENDEZVOUS)] = None,
    _master_port: Annotated[str | None, _meaningless("--master-port", _NO_RENDEZVOUS)] = None,
) -> int:
    """Train SCRIPT on this node: begin a job, or join the one of that name as another node.

    Starts what is missing: a broker and four services for the job, unless `reknit up` or --nats has them. Ctrl-C stops
    the job politely, or drains this node if others take part; once more kills all that was started.
    """
    from reknit.cli.launch.launcher import Launch
    from reknit.cli.launch.run_spec import job_name, key_for, order_of, plane_of

    found = find(script, tuple(args or ()), module=module)
    socket_folder.check()
    home = Home.at(settings.control.home)
    folder = home.job(job_name(settings, found))
    at = plane_of(settings, home, folder, standalone=standalone)
    key = key_for(settings, home, at, folder.name)
    if key is not None:
        os.umask(0o077)  # checkpoints, cached data, logs: of this process and all that it starts
    unknown = not folder.path.exists()
    folder.make()
    screen = output.Screen()
    begun = False
    try:
        launch = Launch(order_of(settings, found, folder.name, folder, key), folder, at, screen)
        try:
            return timer_coalescing.run(launch.run())
        finally:
            begun = launch.taking_part
    finally:
        screen.close()
        if unknown and not begun:
            # nothing began: no job is left behind to be found by `status`
            shutil.rmtree(folder.path, ignore_errors=True)
