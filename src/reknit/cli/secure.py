"""`reknit secure`: manage a cluster's certificate authority and credentials files."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

from typer import Argument, Option

from reknit._utils import output
from reknit._utils.errors import ControlPlaneUnreachable, UsageError
from reknit._utils.formatting import did_you_mean
from reknit.bus.bus import Bus
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.deploy import broker_lookup
from reknit.security import authority
from reknit.security.key_file import ALL_JOBS, CONTROL, MAX_DAYS, Role, format_date, key_path

from .app import JsonFlag, command, command_group, print_rows, resolve_and_export_settings

_ROLES: dict[str, Role] = {"agent": "agent", "reader": "reader", "service": "service"}
_RELOAD_TIMEOUT = 15.0  # Seconds to wait for a running broker to load new credentials.

group = command_group("secure", "Manage credentials and encryption for a cluster.")


@command(group=group)
def init() -> None:
    """Create a certificate authority and local credentials.

    Brokers that are started on this machine afterwards require credentials.
    """
    home = _home()
    if home.is_fallback:
        raise UsageError(
            f"cannot keep credentials in the temporary state directory {home.root}",
            hint="set REKNIT_HOME to a writable directory that supports file locks",
        )
    if not home.secure.exists():
        _check_no_broker_runs(home)
    authority.create(home.secure)
    output.note(f"this machine is secured; the credentials are in {home.secure}")
    output.note(
        "to add another machine, run `reknit up --host ADDRESS` and then `reknit secure node NAME`"
    )


@command(group=group)
def node(
    name: Annotated[
        str,
        Argument(
            metavar="NAME",
            help="Name for the credentials file. Several machines can share one file.",
        ),
    ],
    *,
    job: Annotated[
        str, Option(metavar="NAME", help="Restrict the credentials to this job.")
    ] = ALL_JOBS,
    role: Annotated[
        str,
        Option(
            help=(
                "Permissions: `agent` can train, `reader` has read-only access, and `service` "
                "can run services."
            )
        ),
    ] = "agent",
    days: Annotated[
        int, Option(min=1, max=MAX_DAYS, help="Days until the credentials expire.")
    ] = 365,
    nats: Annotated[
        str,
        Option(metavar="URL", help="Address of the broker, if it is not running on this machine."),
    ] = "",
) -> None:
    """Create a credentials file for another machine.

    Prints the path of the file. Copy the file to the other machine and pass it to --nats.
    """
    home = _home()
    if role not in _ROLES:
        raise UsageError(f"unknown role {role!r}", hint=did_you_mean(role, list(_ROLES), "roles"))
    if name == CONTROL:
        raise UsageError(
            f"the name {CONTROL!r} is reserved for this machine's credentials",
            hint="choose a different name",
        )

    with authority.editing(home.secure) as keys:
        broker = broker_lookup.parse_endpoint(nats) if nats else _local_broker(home, job)
        if broker is None:
            raise UsageError(
                "a credentials file needs the broker's address, but no broker is running on this "
                "machine",
                hint=(
                    "run `reknit up --host ADDRESS` first, or pass the address with --nats "
                    "HOST:PORT"
                ),
            )
        keys.add(name, role=_ROLES[role], job=job, url=broker.url, days=days)

    asyncio.run(_wait_until_accepted(home, name))
    output.data(str(key_path(home.secure, name)))
    output.note(
        f"valid for {broker.url} until {format_date(keys.holders[name].expires)}; "
        "copy the file to the other machine and "
        f"pass --nats {name}.json"
    )


@command(group=group)
def rotate(
    *,
    revoke: Annotated[
        list[str] | None,
        Option(
            metavar="NAME", help="Revoke the credentials with this name instead of renewing them."
        ),
    ] = None,
    finish: Annotated[
        bool,
        Option(
            "--finish",
            help="Complete a credential rotation, after which the old credentials are rejected.",
        ),
    ] = False,
) -> None:
    """Replace all credentials without stopping jobs.

    Rotation replaces the certificate authority too, in two phases: run this command, then run it
    with --finish. After each phase, copy the printed files to their machines.
    """
    home = _home()
    if finish and revoke:
        raise UsageError(
            "--revoke cannot be combined with --finish",
            hint="finish this rotation, then start another one with --revoke",
        )

    with authority.editing(home.secure) as keys:
        if finish:
            keys.finish()
        else:
            keys.rotate(revoke or ())
    asyncio.run(_wait_until_accepted(home, CONTROL))

    for name in sorted(keys.holders.keys() - {CONTROL}):
        output.data(str(key_path(home.secure, name)))
    if finish:
        output.note(
            "the broker now rejects the old credentials; copy these files to their machines again "
            "so that workers reject them too"
        )
    else:
        output.note(
            "the old credentials, including revoked ones, are still valid. Copy these files over "
            "the old ones, then run `reknit secure rotate --finish`"
        )


@command(group=group)
def ls(*, as_json: JsonFlag = False) -> None:
    """List the issued credentials."""
    keys = authority.read_authority(_home().secure)
    rows = [
        {
            "name": name,
            "role": holder.role,
            "job": holder.job,
            "expires": format_date(holder.expires),
        }
        for name, holder in keys.holders.items()
    ]
    print_rows(rows, as_json=as_json)
    if len(keys.issuers) > 1:
        output.warn(
            "a rotation is in progress: the old credentials are valid until `reknit secure "
            "rotate --finish`"
        )


def _home() -> Home:
    return resolve_and_export_settings().home


def _check_no_broker_runs(home: Home) -> None:
    running = [
        directory.name for directory in (home.up, *home.jobs()) if directory.is_broker_locked
    ]
    if running:
        raise UsageError(
            f"cannot secure this machine while unsecured brokers are running: {', '.join(running)}",
            hint="stop them with `reknit stop` or `reknit down`, and start their jobs again later",
        )


def _local_broker(home: Home, job: str) -> Endpoint | None:
    """Return the job's broker if it is running, or else the broker of `reknit up`."""
    if job != ALL_JOBS and home.job(job).is_broker_locked:
        return home.job(job).endpoint()
    if home.up.is_broker_locked:
        return home.up.endpoint()
    return None


async def _wait_until_accepted(home: Home, name: str) -> None:
    """Wait until every local broker accepts the named credentials, or warn after a timeout."""
    deadline = time.monotonic() + _RELOAD_TIMEOUT
    key = str(key_path(home.secure, name))
    for directory in (home.up, *home.jobs()):
        while directory.is_broker_locked and (endpoint := directory.endpoint()):
            try:
                bus = await Bus.connect(Endpoint(url=endpoint.url, key=key), source="secure")
                await bus.close()
                break
            except ControlPlaneUnreachable as error:
                if time.monotonic() > deadline:
                    output.warn(
                        "the new credentials were written, but the broker has not accepted them "
                        f"yet: {error}"
                    )
                    break
                await asyncio.sleep(0.1)
