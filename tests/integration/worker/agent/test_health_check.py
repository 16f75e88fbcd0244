"""The command of `--health-check` as a real process."""

from __future__ import annotations

import asyncio

import psutil
import pytest

from harness.waiting import TIMEOUT, until
from reknit.worker.agent.health import HealthCheck
from support.agents import alive


@pytest.mark.parametrize(
    ("command", "error", "output"),
    [
        ("echo fine", None, "fine"),
        ("seq 100000; echo lost >&2; exit 3", "exited with code 3", "100000\nlost"),
        ("kill -SEGV $$", "was killed by signal 11 (SIGSEGV)", ""),
    ],
)
def test_result_has_the_exit_status_and_the_end_of_the_output(
    command: str, error: str | None, output: str
) -> None:
    result = asyncio.run(HealthCheck(command, TIMEOUT).run())
    assert result.error == error
    assert result.output.endswith(output)
    assert len(result.output) <= 2000


def test_command_fails_when_it_times_out() -> None:
    async def run() -> str | None:
        result = await HealthCheck("sleep 1000", 0.05).run()
        await asyncio.to_thread(
            until, lambda: psutil.Process().children() == before, "the exit of the command"
        )
        return result.error

    before = psutil.Process().children()
    assert asyncio.run(run()) == "timed out after 0.05 s"


def test_background_processes_of_the_command_are_killed() -> None:
    result = asyncio.run(HealthCheck("sleep 1000 & echo $!", TIMEOUT).run())
    until(lambda: not alive(int(result.output)), "the exit of the background process")
