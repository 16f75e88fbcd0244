"""Compares recorded steps with their repetition after a restart or in a resume test.

If the ranks fail in step 105 and resume from a snapshot of step 100, they repeat steps 101 to 104.
Each of these steps should reproduce its digests. See "Verifying a resume" in docs/design/state.md.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch
from msgspec.structs import replace

from reknit._utils.errors import CONTINUE_HINT, StateError
from reknit.checkpoint.description import Condition
from reknit.config.child_process_env import RunContext
from reknit.events import ResumeChecked
from reknit.job.run.retries import ResumeTestPlan, most_advanced
from reknit.worker.process.agent_channel import (
    Attached,
    ResumeCompared,
    ResumeTest,
    ResumeTestProgress,
    notify,
    receive,
    send,
)
from reknit.worker.process.script_misuse import advise
from reknit.worker.state.checks.conditions import command_digest, describe_hardware
from reknit.worker.state.checks.projections import has_deterministic_kernels
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items
from reknit.worker.state.snapshots.parts import StepDigests, Trace
from reknit.worker.state.snapshots.saved import SavedState

from .step_digests import of_value, perturb_weights
from .verdict import BATCH_FIELDS, STATE_ADVICE, Comparison, Finding, Severity, by_severity, judge

# The steps that a resume test repeats. Code that runs every ten steps runs at least twice in them.
_TESTED_STEPS = 24
# The equal replays after which a difference stops the job. With only two of them, an unseeded coin
# flip would stop a healthy job in one of four resumes. With five, it does so in one of 32.
_CONFIRMING_REPLAYS = 5
_MAX_CONFIRMED_STEPS = 32  # The traces of all replays must fit into one message to the agent.
_PREFIXES = {
    "verified": "resume verified",
    "differs": "warning: resume differs",
    "nondeterministic": "resume is nondeterministic",
    "inconclusive": "resume check is inconclusive",
    "not compared": "resume partly checked",
}


class ResumeCheck:
    """Collects the findings about this attempt's resume, and publishes the verdict.

    After a failure, only the steps for which digests happen to exist are compared. A resume test
    instead takes a snapshot, records each of the following steps, and restarts the ranks. If the
    replay differs, it restarts them once more, to find out whether the script is deterministic at
    all. The agents keep the traces and the plan of the tests between the attempts.

    A difference after a real restart stops the job, so it is confirmed by further replays too.
    A replay with perturbed weights only adds its digests, and never continues the training.

    Other components can report a finding on any rank at any time. One that follows the verdict
    replaces it if it is more serious.

    Attributes:
        items: The items of the current training.
        test: The running resume test.
        saved_step: The step of the state from which a restart would resume.
        read_samples: Returns digests of the data that are equal in two processes of a healthy job.
    """

    def __init__(
        self,
        group: Group,
        agent: socket.socket,
        attached: Attached,
        context: RunContext,
        *,
        before_restart: Callable[[], object],
    ) -> None:
        self._group = group
        self._agent = agent
        self._attached = attached
        self._context = context
        self._before_restart = before_restart
        self._command: dict[str, str] = {}
        if group.rank == 0:
            self._command[Condition.ARGUMENTS.value] = command_digest(context.job)
        self._input_versions: dict[str, str] = {}
        self.items = Items({})
        self.test: ResumeTest | None = None
        self.saved_step = 0
        self.read_samples: Callable[[], dict[str, int]] = dict
        self.stops_job = attached.on_resume_mismatch == "stop"

        # The state from which this attempt has started.
        self._resumed_step = 0
        self._is_resized = False
        self._saved_conditions: dict[str, str] = {}
        self._last_recorded_step = 0  # On any rank.
        self._awaits_first_batch = False

        self._last_step: int | None = None  # The end of the open comparison or test, if any.
        self._earlier: list[Trace] = []  # The original steps, and then any earlier replay.
        self._current: dict[int, tuple[Any, ...]] = {}  # The steps of this replay or test.
        self._comparison = Comparison()
        self._unpublished = Severity.NONE  # The most serious report since the latest verdict.
        self._published: list[Finding] = []

        self._plan = ResumeTestPlan()
        self._is_later_epoch = False
        # The test that has caused this attempt. A difference after its verdict also fails it.
        self._restarted_for: ResumeTest | None = None
        self._confirmation: ResumeTest | None = None  # The difference that this attempt repeats.
        self._can_confirm = True
        self._has_perturbed = False

    def start(self, saved: SavedState | None, original: Trace) -> None:
        """Open the comparison with the steps that followed ``saved``. This is collective."""
        if saved is not None:
            self._resumed_step = self.saved_step = saved.step
            self._is_resized = saved.resized
            self._saved_conditions = saved.description.conditions
            self._earlier = self._continue_confirmation() or [original]
            self._awaits_first_batch = True
            (last_recorded,) = self._group.maximum([max(self._earlier[0], default=0)])
            self._last_recorded_step = int(last_recorded)
            # Without a trace, the verdict follows the first step. By then, the loops have skipped
            # to their saved positions, and have reported any difference in the data order.
            self._last_step = max(self._last_recorded_step, saved.step + 1)
        if self._attached.test_resume or self._attached.test_resume_at is not None:
            self._continue_tests()

    @property
    def pins_snapshot(self) -> bool:
        """Whether the latest snapshot must remain the latest, because replays start from it."""
        return self.test is not None or self._confirmation is not None

    def conditions(self) -> dict[str, str]:
        """Return the conditions to save with the state. A new format would appear as a change."""
        device = self.items.device()
        conditions = self._command | {
            Condition.TORCH.value: str(torch.__version__),
            Condition.HARDWARE.value: describe_hardware(device),
        }
        conditions |= self._input_versions
        if device is None:
            conditions[Condition.THREADS.value] = str(torch.get_num_threads())
        return conditions

    # The findings of this rank

    def needs_digests(self, step: int) -> bool:
        """Return whether :meth:`add_digests` must receive a step."""
        return self.test is not None or any(step in trace for trace in self._earlier)

    def step_starts(self) -> None:
        """Perturb the restored weights, if that is the purpose of this replay."""
        if (replay := self._perturbed_replay) and not self._has_perturbed:
            self._has_perturbed = True
            perturb_weights(self.items, replay.perturbation)

    @property
    def _perturbed_replay(self) -> ResumeTest | None:
        replayed = self._confirmation or self.test
        return replayed if replayed and replayed.perturbation else None

    def add_digests(self, step: int, digests: StepDigests) -> None:
        """Compare the step that has just ended with its earlier executions."""
        executions = [trace[step] for trace in self._earlier if step in trace]
        if self.test or executions:
            self._current[step] = digests
        if executions:
            executions.append(digests)
            self._comparison.add(step, *executions, is_test=self.test is not None)

    def compare_next_batch(self, batch: object) -> None:
        """Compare the first batch after the resume with the one that followed a planned stop."""
        if not self._awaits_first_batch:
            return
        self._awaits_first_batch = False
        step = self._resumed_step
        recorded = [trace[step].batch for trace in self._earlier if step in trace]
        if recorded and recorded[0]:
            digest = of_value(batch)
            self._current[step] = StepDigests(digest)
            self._comparison.is_next_batch_checked = True
            if digest != recorded[0]:
                self._comparison.differing["next_batch"] = step + 1
            if any(digest != replayed for replayed in recorded[1:]):
                self._comparison.unstable.add("next_batch")

    def note_change(self, condition: Condition) -> None:
        """Record a condition that the user has changed since the state was saved."""
        self._comparison.changed.add(condition)

    def has_changed(self, *conditions: Condition) -> bool:
        """Return whether this rank has observed a change of one of the conditions."""
        return not self._local().changed.isdisjoint(conditions)

    def note_inputs(self, conditions: dict[str, str], *, is_data_unchanged: bool) -> None:
        """Record the result of the run's `InputCheck`."""
        self._input_versions = conditions
        self._comparison.is_data_unchanged = is_data_unchanged

    def note_unordered_batches(self) -> None:
        """Record that the order of the batches depends on timing, also without a restart."""
        self._comparison.unstable |= {*BATCH_FIELDS, "weights"}

    def note_data_order_checked(self) -> None:
        """Record that the samples that this rank has skipped are those that it had consumed."""
        self._comparison.is_data_order_checked = True

    def note_caveat(self, caveat: str, explanation: str = "") -> None:
        """Record a possible effect of this resume that the digests cannot show."""
        self._report(Finding(Severity.CAVEAT, "inconclusive", caveat, explanation))

    def report_difference(
        self, reason: str, explanation: str = "", severity: Severity = Severity.OBSERVED
    ) -> None:
        """Record that the resume differs, as a short clause and sentences for ``reknit report``."""
        summary = f"on rank {self._group.rank}, {reason}"
        self._report(Finding(severity, "differs", summary, explanation))

    def _report(self, finding: Finding) -> None:
        reported = by_severity([*self._comparison.reported, finding])
        if reported != self._comparison.reported:
            self._comparison.reported = reported
            self._unpublished = max(self._unpublished, finding.severity)

    # The verdict

    def has_mismatch(self) -> bool:
        """Return whether this rank has a finding for which all ranks must :meth:`conclude` now."""
        if self._last_step is None:
            return self._unpublished > Severity.NONE
        if self._unpublished > Severity.CAVEAT:
            return True
        if self.test or not self._comparison.differing:
            return False
        return self._judge([self._local()])[0].outcome == "differs"

    def step_completed(self, step: int, *, is_later_epoch: bool) -> None:
        """Plan the tests, and conclude after the last compared step. This is collective."""
        self._is_later_epoch = is_later_epoch
        if is_later_epoch and self._plan.awaits_later_epoch:
            self._store_plan(self._plan.in_later_epoch(step))
        # A test makes way for the next one, because a short script could otherwise end before it.
        is_next_test_due = self.test and self._plan.after_test(self.test.step).is_due(step)
        if step == self._last_step or is_next_test_due:
            self.conclude()

    def training_ended(self, step: int) -> None:
        """Conclude an open comparison or test. This is collective."""
        # If the ranks have resumed at the very end, the recorded steps belong to the next training.
        belongs_to_next = step == self._resumed_step < self._last_recorded_step
        if self._last_step is not None and not belongs_to_next:
            self.conclude()

    def training_stops(self) -> None:
        """Conclude an open comparison, but not a test, which would restart. This is collective."""
        if self._last_step is not None and (self.test is None or self._perturbed_replay):
            self.conclude()

    def conclude(self) -> None:
        """End the comparison, and publish the verdict. This is collective.

        If the verdict needs a replay first, this calls ``before_restart`` and does not return.

        Raises:
            StateError: If the resume differs in a test, or without ``--on-resume-mismatch alert``.
        """
        self._compare_samples()
        comparisons = self._group.all_gather(self._local(), Comparison)
        findings = self._judge(comparisons)
        test, earlier = self.test, self._earlier
        # Equal replays do not rule out rounding, because each new process may select the same
        # kernels, and other ones than the original. The following replays therefore round
        # differently on purpose, except for the last one, which may have to continue the training.
        may_round = any(comparison.may_round for comparison in comparisons)
        suspects_rounding = may_round and findings[0].outcome == "differs"
        is_perturbed = suspects_rounding and len(earlier) + 1 < _CONFIRMING_REPLAYS
        perturbation = len(earlier) if is_perturbed else 0
        if replay := self._perturbed_replay:
            self._restart(
                replace(replay, traces=[*replay.traces, self._current], perturbation=perturbation),
                "restarting the ranks, because this replay has only tested the effect of rounding",
            )
        self.test = self._confirmation = self._last_step = None
        self._earlier = []

        # A reported difference needs no replay to confirm it. The test then remains in the plan.
        if test and self._group.is_true_on_all(self._unpublished <= Severity.CAVEAT):
            if not self._current:
                return  # The loop has ended at the test's snapshot. The next one starts it again.
            needed_replays = 2 if any(comparison.differing for comparison in comparisons) else 1
            if suspects_rounding:
                needed_replays = _CONFIRMING_REPLAYS
            if len(test.traces) < needed_replays:
                self._restart(
                    replace(test, traces=[*test.traces, self._current], perturbation=perturbation),
                    f"resume test: restarting the ranks to repeat the steps after step {test.step}",
                )
            self._store_plan(self._plan.after_test(test.step))

        # Unlike a reported difference, one in the digests may also occur without a restart.
        is_unconfirmed = Severity.GENERATOR <= findings[0].severity <= Severity.INPUT
        is_unconfirmed &= not any(comparison.has_other_samples for comparison in comparisons)
        can_replay = self._can_confirm and not test and 0 < len(earlier) < _CONFIRMING_REPLAYS
        if is_unconfirmed and self.stops_job and can_replay:
            self._confirm(earlier, perturbation)
        compared = max(comparison.compared for comparison in comparisons)
        self._publish(findings, compared, sends=self._group.rank == 0)
        if error := self._error():
            self._group.exit_barrier()  # Rank 0 must have sent the event before another rank exits.
            raise error

    def flush(self) -> StateError | None:
        """Publish a report that no coordination point has followed, as after a ``break``.

        Returns:
            The error with which the job must fail because of that report, if any.
        """
        if self._unpublished is Severity.NONE:
            return None
        findings = by_severity(self._published + self._comparison.reported)
        self._publish(findings, self._comparison.compared, sends=True)
        return self._error()

    def _error(self) -> StateError | None:
        if self._published[0].outcome != "differs" or not (self._restarted_for or self.stops_job):
            return None
        hint = advise("declare the missing state, and check the result with --test-resume")
        return StateError(
            f"the resume after step {self._resumed_step} differs, so the job would end with "
            "another result than without the restart; its checkpoints are kept",
            hint=hint if self._restarted_for else f"{hint}; {CONTINUE_HINT}",
        )

    def _local(self) -> Comparison:
        """Return this rank's comparison, with the conditions that the script has set by now."""
        for name, value in self.conditions().items():
            if self._saved_conditions.get(name, value) != value:
                self.note_change(Condition(name))
        return self._comparison

    def _judge(self, comparisons: Sequence[Comparison]) -> list[Finding]:
        return judge(
            comparisons,
            deterministic_kernels=has_deterministic_kernels(on_cpu=self.items.device() is None),
            resized=self._is_resized,
            advice=advise(STATE_ADVICE),
        )

    def _publish(self, findings: list[Finding], compared_steps: int, *, sends: bool) -> None:
        """Print the most serious finding unless the user has seen it, and send all of them."""
        verdict = findings[0]
        if all(verdict.severity > earlier.severity for earlier in self._published):
            line = f"{_PREFIXES[verdict.outcome]}: {verdict.summary}"
            if verdict.explanation and verdict.severity > Severity.NONE:
                line += f" (see `reknit report --job {self._context.job}`)"
            elif verdict.outcome == "verified" and not self._restarted_for:
                line += "; reknit compares only a sample of the repeated steps"
            self._group.report(line)
        self._published = findings
        self._unpublished = Severity.NONE

        if sends:
            test = self._restarted_for
            event = ResumeChecked(
                self._context.run,
                self._attached.generation,
                self._resumed_step,
                verdict.outcome,
                verdict.summary,
                test=test is not None,
                compared_steps=compared_steps,
                tests_later_epoch=test is not None and test.is_later_epoch,
                severity=int(verdict.severity),
                findings=tuple(
                    f"{found.summary}. {found.explanation}".strip() for found in findings
                ),
            )
            # A lost agent must not prevent the stop for a mismatch.
            notify(self._agent, ResumeCompared(event))

    # The confirmation of a difference. All ranks make the same calls.

    def _confirm(self, earlier: list[Trace], perturbation: int) -> NoReturn:
        """Restart the ranks to replay the differing steps again."""
        self._before_restart()  # This decides whether a snapshot in progress is the saved step.
        is_same_start = self.saved_step == self._resumed_step
        # Lost state depends on where a replay starts, so all replays must start at the same step.
        steps = [step for step in self._current if is_same_start or step > self.saved_step]
        del steps[:-_MAX_CONFIRMED_STEPS]  # A replay ends soon after its first difference.
        executions = [*earlier, self._current] if is_same_start else earlier[:1]
        traces = [{step: trace[step] for step in steps if step in trace} for trace in executions]
        replay = ResumeTest(self.saved_step, self._is_later_epoch, traces, confirms=True)
        self._restart(
            replace(replay, perturbation=perturbation if is_same_start else 0),
            f"the steps after step {self.saved_step} differ from those before the restart; "
            "restarting the ranks to check whether they differ each time",
        )

    def _continue_confirmation(self) -> list[Trace]:
        """Return the traces of the difference that has caused this restart, if any."""
        self._confirmation = self._replayed(confirms=True)
        running = self._attached.resume_tests.running
        requested_step = running.step if running and running.confirms else None
        # If the restart has returned to another state, further restarts might never end.
        self._can_confirm = self._group.is_true_on_all(requested_step in (None, self._resumed_step))
        if requested_step is not None:
            self._store_plan(self._attached.resume_tests.plan or self._plan)
        return _decode(self._confirmation.traces) if self._confirmation else []

    def _compare_samples(self) -> None:
        """Distinguish an unseeded split from an unseeded augmentation, which both vary by run."""
        replayed = self._confirmation or self.test
        if replayed and replayed.samples and self._comparison.unstable & BATCH_FIELDS:
            self._comparison.has_other_samples = any(
                replayed.samples.get(field, digest) != digest
                for field, digest in self.read_samples().items()
            )

    # Resume tests. All ranks make the same calls, so that their plans remain equal.

    def is_test_due(self, step: int) -> bool:
        """Return whether the ranks should take the snapshot of a test."""
        return bool(self._plan.steps) and self._last_step is None and self._plan.is_due(step)

    def start_test(self, step: int) -> None:
        """Record the steps after the snapshot of ``step``. A running test starts over."""
        self.test = ResumeTest(step, self._is_later_epoch)
        self._last_step = step + _TESTED_STEPS
        self._earlier = []
        self._current = {}

    def _continue_tests(self) -> None:
        """Agree on the plan, and replay the test that has caused this restart, if any."""
        attached = self._attached
        step = self._resumed_step
        # A new node has no plan, and a failure can leave an agent with an outdated one.
        plans = self._group.all_gather(attached.resume_tests.plan, ResumeTestPlan | None)
        self._plan = most_advanced(plans) or ResumeTestPlan.for_run(
            step, has_default_tests=attached.test_resume, chosen_step=attached.test_resume_at
        )

        if test := self._replayed(confirms=False):
            traces = test.traces
            self.test = self._restarted_for = test
            self._last_step = max(traces[0])
            self._earlier = _decode(traces)
        else:
            # If a real failure has interrupted a test, the plan still contains that test.
            self._store_plan(self._plan)

    def _replayed(self, *, confirms: bool) -> ResumeTest | None:
        """Return the records for which the ranks have restarted, if all ranks can use theirs."""
        test = self._attached.resume_tests.running
        if test and (test.step, test.confirms) != (self._resumed_step, confirms):
            test = None
        count = len(test.traces) if test and not self._is_resized else 0
        return test if self._group.are_equal_on_all([count]) and count else None

    def _store_plan(self, plan: ResumeTestPlan) -> None:
        """Adopt a plan. This also erases the agent's copy of a running test."""
        self._plan = plan
        # An agent that has exited starts no further attempt.
        notify(self._agent, ResumeTestProgress(plan))

    def _restart(self, test: ResumeTest, message: str) -> NoReturn:
        if self._comparison.differing.keys() & BATCH_FIELDS:
            test = replace(test, samples=self.read_samples())
        self._before_restart()
        self._group.report(message)
        self._group.exit_barrier()  # All ranks must be here before any agent kills its ranks.
        send(self._agent, ResumeTestProgress(self._plan, test))
        # Exiting would run the script's cleanup code, unlike a real failure. Messages are therefore
        # discarded until the kill. If the agent exits instead, `receive` raises.
        while True:
            receive(self._agent)


def _decode(traces: Sequence[dict[int, tuple[Any, ...]]]) -> list[Trace]:
    return [{step: StepDigests(*digests) for step, digests in trace.items()} for trace in traces]
