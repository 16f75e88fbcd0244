"""Watches the routes between the brokers of a cluster, and has a leader that is gone replaced: see `vote_request`."""

from __future__ import annotations

import asyncio
import json
import time
from collections import defaultdict
from typing import Any

import msgspec

from reknit.runtime import log

from .connection import Connection, Forbidden, NotAnswered
from .vote_request import Replica, vote_request

_EVERY = 0.1  # seconds between two looks at the routes
_CONFIRM = 0.05  # seconds between two looks at the replicas
_SURVEY = 4.0  # seconds for which these go on after routes have changed; then the brokers' own timers begin to fire
_ANSWER = 0.5
_CALLS = 3  # at most, for one change of the routes

_log = log.get("bus")


async def call_elections(system: Connection, account: str) -> None:
    """Do so for the streams of an account, until cancelled or the brokers do not allow it. Several may, at once."""
    known: set[str] = set()
    before: dict[str, bytes] = {}
    until, calls = 0.0, 0
    try:
        while True:
            await asyncio.sleep(_CONFIRM if time.monotonic() < until else _EVERY)
            try:
                servers = {system.server_id, *await _routes(system, system.server_id)}
                if servers != known:
                    known, before, until, calls = servers, {}, time.monotonic() + _SURVEY, 0
                if time.monotonic() > until or calls >= _CALLS:
                    continue
                due = await _survey(system, servers, account)
                # Twice the same: the brokers answer at different moments, and an election may end between those.
                confirmed, before = due.items() & before.items(), dict(due.items() - before.items())
                for group, request in confirmed:
                    _log.info("the brokers have lost a leader: calling the election", group=group)
                    await system.send(f"$NRG.V.{group}", request, reply=system.new_inbox())
                calls += bool(confirmed)
            except NotAnswered:
                before = {}
    except (Forbidden, ValueError, KeyError, TypeError) as error:
        _log.warning("elections among the brokers cannot be called: they will take 4 to 9 s", reason=repr(error))


async def _survey(system: Connection, servers: set[str], account: str) -> dict[str, bytes]:
    """Raft group -> the request that it is due."""
    routed: set[str] = set()
    groups: dict[str, list[Replica]] = defaultdict(list)

    async def look(server: str) -> None:
        routed.update((await _routes(system, server)).values())
        for group, said in (await _ask(system, server, "RAFTZ", account=account)).get(account, {}).items():
            groups[group].append(msgspec.convert(said, Replica))

    await asyncio.gather(*map(look, servers))
    return {group: request for group, replicas in groups.items() if (request := vote_request(replicas, routed))}


async def _routes(system: Connection, server: str) -> dict[str, str]:
    """Id -> name of the brokers that one is connected to."""
    routes = (await _ask(system, server, "ROUTEZ"))["routes"]
    return {route["remote_id"]: route["remote_name"] for route in routes or ()}


async def _ask(system: Connection, server: str, what: str, **options: str) -> Any:
    answer = await system.ask(f"$SYS.REQ.SERVER.{server}.{what}", json.dumps(options).encode(), timeout=_ANSWER)
    return json.loads(answer.data)["data"]
