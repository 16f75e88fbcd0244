"""A finding that follows the verdict on a resume still reaches the agent."""

from __future__ import annotations

import pytest

from reknit.config.child_process_env import Endpoint, RunContext
from reknit.worker.process import agent_channel
from reknit.worker.restart.checks.resume_check import ResumeCheck
from reknit.worker.restart.checks.verdict import Severity
from reknit.worker.state.group import Group


@pytest.mark.parametrize("publisher", ["conclude", "flush"])
def test_later_finding_is_printed_only_when_it_is_more_serious(
    publisher: str, capsys: pytest.CaptureFixture[str]
) -> None:
    attached = agent_channel.Attached(1, {}, "", 0, 0.0, on_resume_mismatch="alert")
    context = RunContext(endpoint=Endpoint(url=""), job="job", run="run", node="a")
    agent, rank = agent_channel.pair()
    findings: list[str] = []
    with agent, rank:
        check = ResumeCheck(Group(), rank, attached, context, before_restart=lambda: None)

        def publish() -> tuple[str, str]:
            assert check.has_mismatch()
            getattr(check, publisher)()
            assert not check.has_mismatch()
            message, _ = agent_channel.receive(agent, wait=False)
            assert isinstance(message, agent_channel.ResumeCompared)
            findings.extend(message.event.findings)
            return message.event.detail, capsys.readouterr().err

        check.note_caveat("rounding may differ")
        assert publish()[1] == "reknit: resume check is inconclusive: rounding may differ\n"

        check.note_caveat("an update was short")
        assert publish() == ("rounding may differ", "")
        assert "an update was short." in findings

        check.report_difference("an epoch is missing", severity=Severity.LOST_STEPS)
        assert publish()[1] == "reknit: warning: resume differs: on rank 0, an epoch is missing\n"

        check.report_difference("the order has changed")
        assert publish() == ("on rank 0, an epoch is missing", "")
