"""Publishes the result of a ring's complete training when the main process's script ends."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from reknit.events import WorkerFinished
from reknit.worker.process import current_session, os_exit, script_runner
from reknit.worker.process.failure import is_successful_exit, one_line
from reknit.worker.ring.job.process import flush_events
from reknit.worker.ring.script.loop import StepLoop
from reknit.worker.state.output import copier

from .roles.fence import Fence


def report_at_script_end(
    result: WorkerFinished, loop: StepLoop, fence: Fence, allow_long_pause: Callable[[], None]
) -> None:
    """Complete the final checkpoint and the copy of ``output_dir`` then, and publish the result."""
    job = loop.core.job
    # A storage outage must not keep the script from saving its model.
    wait_for_save = loop.retry_final_save() if result.save_error else None

    def describe_end() -> WorkerFinished:
        event = replace(result, ends_script=True)
        if wait_for_save:
            job.set_phase("finish")
            event = replace(event, save_error=wait_for_save())
        return event

    def publish(event: WorkerFinished) -> None:
        if copier.current:
            allow_long_pause()
            error = copier.current.finish(has_succeeded=not event.script_error)
            event = replace(event, script_error=event.script_error or error or "")
        fence.close()
        job.post(event)

    def on_script_end(_kind: object, error: BaseException | None, _trace: object) -> None:
        session = current_session.current()
        if session is None:  # This is a fork of the script.
            return
        if error is None or (is_successful_exit(error) and session.leave_reason is None):
            script_runner.at_exit(publish, describe_end())
        elif session.leave_reason is None:
            publish(replace(describe_end(), script_error=one_line(error)))
        else:  # SIGTERM may have cut the script short, so a successor or a resume runs it again.
            fence.close()

    def on_os_exit() -> None:
        session = current_session.current()
        # Without the result, each peer in turn would run the rest of the script.
        if session and session.leave_reason is None and not fence.is_closed:
            publish(describe_end())
        flush_events()

    current_session.at_script_end.push(on_script_end)
    os_exit.before_success(on_os_exit)
