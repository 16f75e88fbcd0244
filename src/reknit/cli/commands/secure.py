"""`reknit secure`: the keys of a cluster (docs/security.md)."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

import typer

from reknit.bus.bus import Bus
from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.launcher import broker_lookup, output
from reknit.runtime.errors import ControlPlaneUnreachable, UsageError
from reknit.runtime.formatting import did_you_mean
from reknit.security import authority
from reknit.security.certificates import MOST_DAYS
from reknit.security.key_file import ALL_JOBS, CONTROL, Role, day_of, key_path

_ROLES: dict[str, Role] = {"agent": "agent", "reader": "reader", "service": "service"}
_RELOADS_WITHIN = 15.0  # seconds; whoever keeps a broker looks for news ten times a second

group = typer.Typer(no_args_is_help=True, help="Keys: who may get in, and encryption.", rich_markup_mode=None)
app.add_typer(group, name="secure")


@group.command()
@verb
def init() -> None:
    """Make a certificate authority and this machine's key. From now on all that is started here wants keys."""
    home = _home()
    if not home.secure.exists() and (running := [one.name for one in (home.up, *home.jobs()) if one.controlled]):
        raise UsageError(
            f"brokers run here that would stay open: {', '.join(running)}",
            hint="end them first (`reknit stop`, `reknit down`); their jobs can go on afterwards",
        )
    authority.create(home.secure)
    output.note(f"secured: the keys are in {home.secure}")
    output.note("for other machines: reknit up --host ADDRESS, then reknit secure node NAME")


@group.command()
@verb
def node(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Of the key; several machines may share one.")],
    *,
    job: Annotated[str, typer.Option(metavar="NAME", help="The only job that it is good for.")] = ALL_JOBS,
    role: Annotated[str, typer.Option(help="agent: trains; reader: only looks; service: runs services.")] = "agent",
    days: Annotated[int, typer.Option(min=1, max=MOST_DAYS, help="Until it expires.")] = 365,
    nats: Annotated[str, typer.Option(metavar="URL", help="The broker, if it does not run here now.")] = "",
) -> None:
    """Make a key file for another machine and print its path. There it is all that --nats needs."""
    home = _home()
    if role not in _ROLES:
        raise UsageError(f"there is no role {role!r}", hint=did_you_mean(role, list(_ROLES), "roles"))
    if name == CONTROL:
        raise UsageError(f"{CONTROL!r} is the name of this machine's own key", hint="take another one")
    with authority.editing(home.secure) as keys:
        folders = [home.up] if job == ALL_JOBS else [home.job(job), home.up]
        here = next((one.endpoint() for one in folders if one.controlled), None)
        broker = broker_lookup.given(nats) if nats else here
        if broker is None:
            raise UsageError(
                "a key says where the broker is, and none runs here",
                hint="start it first: reknit up --host ADDRESS; or say where it will be: --nats HOST:PORT",
            )
        keys.add(name, role=_ROLES[role], job=job, url=broker.url, days=days)
    _until_accepted(home, name)
    output.data(str(key_path(home.secure, name)))
    output.note(f"for {broker.url}, until {day_of(keys.holders[name].expires)}; copy it, and there: --nats {name}.json")


@group.command()
@verb
def rotate(
    *,
    revoke: Annotated[list[str] | None, typer.Option(metavar="NAME", help="A key that gets no successor.")] = None,
    finish: Annotated[bool, typer.Option("--finish", help="Second half: refuse the old keys from now on.")] = False,
) -> None:
    """Replace the certificate authority and all keys while jobs run; after each half the key files are copied."""
    home = _home()
    if finish and revoke:
        raise UsageError("--revoke belongs to the first half", hint="finish this rotation, then begin another one")
    with authority.editing(home.secure) as keys:
        keys.finish() if finish else keys.rotate(revoke or ())
    _until_accepted(home, CONTROL)
    for name in sorted(keys.holders.keys() - {CONTROL}):
        output.data(str(key_path(home.secure, name)))
    output.note(
        "the broker refuses old keys from now on; workers do once these files are copied over theirs again"
        if finish
        else "old keys still count, revoked ones too. Copy these files over the old ones, then: "
        "reknit secure rotate --finish"
    )


@group.command()
@verb
def ls(*, as_json: options.JsonFlag = False) -> None:
    """List the keys."""
    keys = authority.read_authority(_home().secure)
    columns = ("name", "role", "job", "expires")
    rows = [(name, one.role, one.job, day_of(one.expires)) for name, one in keys.holders.items()]
    if as_json:
        output.document([dict(zip(columns, row, strict=True)) for row in rows])
    else:
        output.table(columns, rows)
    if len(keys.issuers) > 1:
        output.warn("a rotation is under way: old keys count until `reknit secure rotate --finish`")


def _home() -> Home:
    return Home.at(options.settings().control.home)


def _until_accepted(home: Home, name: str) -> None:
    """Return when the brokers that run here let a key in."""

    async def enter(url: str) -> None:
        await (await Bus.connect(Endpoint(url=url, key=str(key_path(home.secure, name))), source="secure")).close()

    deadline = time.monotonic() + _RELOADS_WITHIN
    for folder in (home.up, *home.jobs()):
        while folder.controlled and (endpoint := folder.endpoint()) is not None:
            try:
                asyncio.run(enter(endpoint.url))
                break
            except ControlPlaneUnreachable as error:
                if time.monotonic() > deadline:
                    output.warn(f"the new keys are written, but {error}")
                    break
                time.sleep(0.1)
