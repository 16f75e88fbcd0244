"""Services as NATS knows them: answers to `$SRV.PING`, `$SRV.INFO`, `$SRV.STATS`, so that `nats micro ls` finds ours.

`nats.micro` subscribes with one client of the library and is deaf once that was given up and a new one made; what it
answers is made by it here, the listening is our connection's.
"""

from __future__ import annotations

import asyncio
import importlib.metadata
import json
import os
import re
import secrets
import socket
import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import psutil
from nats.aio.msg import Msg

from reknit.runtime import log
from reknit.runtime.errors import ReknitError

from .connection import Connection
from .request_reply import RequestServer, Served, wants_answer

_SEMVER = re.compile(r"\d+\.\d+\.\d+(-[0-9A-Za-z.-]+)?(\+[0-9A-Za-z.-]+)?")
_log = log.get("registry")


class Micro:
    """Announces this process as a service, and asks which others answer."""

    def __init__(self, connection: Connection, answers: RequestServer) -> None:
        self._connection = connection
        self._answers = answers

    def announce(
        self, name: str, description: str, health: Callable[[], tuple[str, str]], about: Mapping[str, Any]
    ) -> None:
        """Answer from now on, in the background; whatever goes wrong with it is only logged.

        `health` tells `passing` or `warning`, and why in words; `about` what else the service knows of itself, for the
        statistics, `http` being where its page is.
        """
        # here: workers and the command line have a bus too, and never need it
        from nats.micro.service import (  # noqa: PLC0415 - said above
            EndpointInfo,
            EndpointStats,
            ServiceInfo,
            ServicePing,
            ServiceStats,
        )

        process = psutil.Process()
        version, started = importlib.metadata.version("reknit"), datetime.now(UTC)
        who = {
            "name": f"reknit-{name}",
            "id": secrets.token_hex(5),
            "version": version if _SEMVER.fullmatch(version) else "0.0.0",
        }

        def told() -> dict[str, Any]:
            how, why = health()
            shown = {"version": version, "node": socket.gethostname(), "pid": str(os.getpid()), "health": how}
            return {**who, "metadata": {**shown, "reason": why, "address": str(about.get("http", ""))}}

        def endpoint(served: Served) -> dict[str, Any]:
            return {"name": served.verb, "subject": served.subject, "queue_group": served.service}

        def info() -> Any:
            endpoints = [EndpointInfo(**endpoint(s), metadata={}) for s in self._answers.served]
            return ServiceInfo(**told(), description=description, endpoints=endpoints)

        def stats() -> Any:
            endpoints = [
                EndpointStats(
                    **endpoint(s),
                    num_requests=s.questions,
                    num_errors=s.failures,
                    last_error=s.last_failure,
                    processing_time=int(s.seconds * 1e9),
                    average_processing_time=int(s.seconds * 1e9 / s.questions) if s.questions else 0,
                    data={**about, "rss": process.memory_info().rss, "cpu_seconds": time.process_time()},
                )
                for s in self._answers.served
            ]
            return ServiceStats(**told(), started=started, endpoints=endpoints)

        answers = {"PING": lambda: ServicePing(**told()), "INFO": info, "STATS": stats}
        self._answers.tasks.start(self._listen(f".{who['name']}", f".{who['id']}", answers))

    async def _listen(self, name: str, id_: str, answers: Mapping[str, Callable[[], Any]]) -> None:
        try:
            for verb, answer in answers.items():
                for whom in ("", name, name + id_):
                    await self._connection.subscribe(f"$SRV.{verb}{whom}", self._answering(answer))
        except ReknitError as error:
            _log.warning("does not answer $SRV questions", reason=str(error))

    def _answering(self, answer: Callable[[], Any]) -> Callable[[Msg], None]:
        def on_message(message: Msg) -> None:
            if wants_answer(message):
                self._answers.tasks.start(self._send(message.reply, answer()))

        return on_message

    async def _send(self, reply: str, said: Any) -> None:
        try:
            await self._connection.publish(reply, json.dumps(said.to_dict()).encode())
        except ReknitError as error:
            _log.debug("answer not sent", reason=str(error))

    async def ask(self, seconds: float, verb: str = "PING") -> dict[str, dict[str, Any]]:
        """Ask all services of this account; return id -> what each answers within so many seconds."""
        found: dict[str, dict[str, Any]] = {}

        def on_message(message: Msg) -> None:
            try:
                said = json.loads(message.data)
                found[str(said["id"])] = said
            except (ValueError, KeyError, TypeError):
                return  # nobody is there (a status without data), or it is no answer of this protocol

        inbox = self._connection.new_inbox()
        listener = await self._connection.subscribe(inbox, on_message)
        try:
            await self._connection.publish(f"$SRV.{verb}", reply=inbox)
            await asyncio.sleep(seconds)
        finally:
            await listener.stop()
        return found
