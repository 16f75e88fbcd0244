"""`reknit debug`: draw the traces of steps, decode messages and inject faults.

`nats --translate` starts `reknit debug decode` once for each message, so this module imports the NATS client lazily.
"""

from __future__ import annotations

import asyncio
import dataclasses
import sys
from typing import Annotated, Literal, cast

import typer

from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.config.value_types import OptionalIndex, PositiveInt
from reknit.events import ChaosRequested
from reknit.launcher import output
from reknit.launcher.trace_files import Span, compute_depths, latest_step_traces, read_spans
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import UsageError, WireError
from reknit.runtime.formatting import did_you_mean

_BAR_WIDTH = 32
_ATTRIBUTE_PREFIX = "reknit."
_TARGETS = ("weights", "moments", "result")

group = typer.Typer(no_args_is_help=True, help="Trace steps, decode messages and inject faults.", rich_markup_mode=None)
chaos = typer.Typer(no_args_is_help=True, help="Inject a fault into a running job.", rich_markup_mode=None)
app.add_typer(group, name="debug")
group.add_typer(chaos, name="chaos")


@group.command()
@command_handler
def trace(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    last: Annotated[
        int,
        typer.Option("--last", "-n", metavar="N", parser=options.value(PositiveInt), help="Show the latest N steps."),
    ] = 1,
    as_json: options.JsonFlag = False,
) -> None:
    """Show where each worker spent its time in a step.

    Ring mode traces a sample of its training steps. Each line is one OpenTelemetry span. The spans are read from local
    files, so workers on other machines are not shown. For failures and recoveries, use `reknit report`.
    """
    from reknit.launcher.job_reader import job_directory

    directory = job_directory(options.settings(job=job, nats=nats))
    shown = latest_step_traces(read_spans(directory.traces), last)
    if as_json:
        output.document([[dataclasses.asdict(span) for span in spans] for spans in shown])
        return
    if not shown:
        output.note(
            f"no step traces of job {directory.name} in {directory.traces}: only ring mode traces steps, starting with "
            "step 10; processes on other machines, or with OTEL_SDK_DISABLED, write no traces here"
        )
    for i, spans in enumerate(shown):
        if i:
            output.data("")
        _draw(spans)


def _draw(spans: list[Span]) -> None:
    start, end = min(s.start for s in spans), max(s.end for s in spans)
    duration = max(end - start, 1)
    depths = compute_depths(spans)
    output.data(f"trace {spans[0].trace}  {len(spans)} spans  {duration / 1e6:.1f} ms")
    rows = []
    for span in spans:
        first = int((span.start - start) / duration * (_BAR_WIDTH - 1))
        length = max(1, round((span.end - span.start) / duration * _BAR_WIDTH))
        bar = (" " * first + "█" * length)[:_BAR_WIDTH].ljust(_BAR_WIDTH)
        about = [f"{k.removeprefix(_ATTRIBUTE_PREFIX)}={v}" for k, v in span.attributes.items() if v not in ("", None)]
        rows.append(
            (
                f"{(span.start - start) / 1e6:8.1f}",
                f"{(span.end - span.start) / 1e6:8.1f}",
                f"│{bar}│",
                span.process,
                "  " * depths[span.span] + span.name + (" !" if span.status == "error" else ""),
                " ".join([span.reason, *about] if span.reason else about),
            )
        )
    output.table(("offset ms", "duration ms", "", "process", "span", "attributes"), rows)


@group.command()
@command_handler
def decode() -> None:
    """Decode a NATS message from stdin and print it as JSON.

    Use this command with `nats --translate` to inspect the traffic on the broker.
    """
    message = sys.stdin.buffer.read()
    try:
        output.line(msgpack_codec.unpack(msgpack_codec.inflate(message)))
    except WireError:
        # Service replies and messages of other applications may be plain text, which is printed unchanged.
        try:
            output.data(message.decode().rstrip("\n"))
        except UnicodeDecodeError:
            start = message[:8].hex(" ")
            raise WireError(
                f"the input is neither a reknit message nor text: {len(message)} bytes, starting with {start}"
            ) from None


@chaos.command("flip-bit")
@command_handler
def flip_bit(
    *,
    worker: Annotated[
        str,
        typer.Option(
            "--worker", "-w", metavar="WORKER", help="Name of the worker in which to flip the bit.", show_default=False
        ),
    ],
    at_step: Annotated[
        int,
        typer.Option(
            "--at-step",
            metavar="STEP",
            parser=options.value(OptionalIndex),
            help="Earliest step in which to flip the bit. -1 means now.",
        ),
    ] = -1,
    target: Annotated[
        str,
        typer.Option(
            "--target",
            metavar="weights|moments|result",
            help="Tensors to corrupt: the model weights, the optimizer's moments, or the next all-reduce result.",
        ),
    ] = "weights",
    bit: Annotated[
        int,
        typer.Option(
            "--bit",
            metavar="N",
            parser=options.value(OptionalIndex),
            help="Index of the bit to flip within the tensors of --target. With -1, the worker selects a bit.",
        ),
    ] = -1,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Flip one bit in a worker's memory.

    The target is the weights, the optimizer's moments, or the next all-reduce result. The job must have been started
    with --allow-chaos.
    """
    if target not in _TARGETS:
        raise UsageError(f"invalid --target {target!r}", hint=did_you_mean(target, _TARGETS, "valid targets"))
    request = ChaosRequested(
        worker=worker,
        fault="flip-bit",
        target=cast("Literal['weights', 'moments', 'result']", target),
        at_step=at_step,
        bit=bit,
    )
    asyncio.run(_inject(options.settings(job=job, nats=nats), request))


async def _inject(settings: Settings, request: ChaosRequested) -> None:
    from reknit.launcher.job_reader import open_active_job

    async with open_active_job(settings) as (reader, found, _liveness):
        if found.spec is None or not found.spec.chaos:
            raise UsageError(
                f"fault injection is not enabled for job {reader.job!r}",
                hint="start it with `reknit run --ring --allow-chaos …`",
            )
        known = sorted(member.worker for member in found.members)
        if request.worker not in known:
            hint = did_you_mean(request.worker, known, "known workers")
            raise UsageError(f"job {reader.job!r} has no worker {request.worker!r}", hint=hint)
        await reader.bus.publish(reader.job, request)
        when = f"in step {request.at_step} or later" if request.at_step >= 0 else "now"
        output.note(f"requested a bit flip in the {request.target} of worker {request.worker} {when}")
