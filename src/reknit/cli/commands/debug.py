"""`reknit debug`: draw traces, decode messages and inject faults.

`nats --translate` starts `reknit debug decode` once for each message, so this module imports the NATS client lazily.
"""

from __future__ import annotations

import asyncio
import dataclasses
import sys
from typing import Annotated, Literal, cast

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.config.value_types import OptionalIndex, PositiveInt
from reknit.events import ChaosAsked
from reknit.launcher import output
from reknit.launcher.trace_files import Span, depth_of, newest, newest_death, read_spans
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import UsageError, WireError
from reknit.runtime.formatting import did_you_mean

_BAR = 32
_OURS = "reknit."
_STEP = "step"
_TARGETS = ("weights", "moments", "result")

group = typer.Typer(no_args_is_help=True, help="Draw traces, decode messages and inject faults.", rich_markup_mode=None)
chaos = typer.Typer(no_args_is_help=True, help="Inject a fault into a running job.", rich_markup_mode=None)
app.add_typer(group, name="debug")
group.add_typer(chaos, name="chaos")


@group.command()
@verb
def trace(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    last: Annotated[
        int | None,
        typer.Option(
            "--last",
            "-n",
            metavar="N",
            parser=options.value(PositiveInt),
            help="Show the latest N traces. Default: the latest worker failure and the trace after it.",
        ),
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="Include successful checkpoints.")] = False,
    steps: Annotated[
        bool, typer.Option("--steps", help="Show what each worker did in the latest sampled step.")
    ] = False,
    as_json: options.JsonFlag = False,
) -> None:
    """Draw the traces of failures, joins and other changes, with one line for each span.

    The spans are read from local files, so spans of processes on other machines are not shown.
    """
    from reknit.launcher.job_reader import folder_of

    settings = options.settings(job=job, nats=nats)
    home = Home.at(settings.control.home)
    folder = folder_of(settings)
    spans = read_spans([folder.traces, home.up.traces], folder)
    told = {span.trace for span in spans if span.name in (_STEP, f"{_STEP}.reduce")}
    spans = [span for span in spans if (span.trace in told) == steps]
    if steps:
        shown = newest(spans, last or 1, every=True)
        # worker by worker: all do the same at the same time
        shown = [sorted(group, key=lambda s: (bool(s.parent), s.process, s.start)) for group in shown]
    else:
        shown = newest(spans, last, every=every) if last else newest_death(spans)
    if as_json:
        output.document([[dataclasses.asdict(span) for span in spans] for spans in shown])
        return
    if not shown:
        output.note(
            f"no traces in {folder.traces}: job {folder.name} has not begun, or OTEL_SDK_DISABLED was set for it"
        )
    for i, spans in enumerate(shown):
        if i:
            output.data("")
        _draw(spans)


def _draw(spans: list[Span]) -> None:
    begin, end = min(s.start for s in spans), max(s.end for s in spans)
    whole = max(end - begin, 1)
    depths = depth_of(spans)
    output.data(f"trace {spans[0].trace}  {len(spans)} spans  {whole / 1e6:.1f} ms")
    rows = []
    for span in spans:
        first = int((span.start - begin) / whole * (_BAR - 1))
        length = max(1, round((span.end - span.start) / whole * _BAR))
        bar = (" " * first + "█" * length)[:_BAR].ljust(_BAR)
        about = [f"{k.removeprefix(_OURS)}={v}" for k, v in span.attributes.items() if v not in ("", None)]
        rows.append(
            (
                f"{(span.start - begin) / 1e6:8.1f}",
                f"{(span.end - span.start) / 1e6:8.1f}",
                f"│{bar}│",
                span.process,
                "  " * depths[span.span] + span.name + (" !" if span.status == "error" else ""),
                " ".join([span.reason, *about] if span.reason else about),
            )
        )
    output.table(("offset ms", "took ms", "", "process", "span", "with"), rows)


@group.command()
@verb
def decode() -> None:
    """Read one message from stdin, as `nats --translate` gives it, and write it as a line of JSON."""
    message = sys.stdin.buffer.read()
    try:
        output.line(msgpack_codec.unpack(msgpack_codec.inflate(message)))
    except WireError:
        # answers of services, and what others say on the same broker: text is shown as it is
        try:
            output.data(message.decode().rstrip("\n"))
        except UnicodeDecodeError:
            begin = message[:8].hex(" ")
            raise WireError(
                f"no message of reknit's, and no text: {len(message)} bytes that begin with {begin}"
            ) from None


@chaos.command("flip-bit")
@verb
def flip_bit(
    *,
    worker: Annotated[
        str,
        typer.Option(
            "--worker", "-w", metavar="WORKER", help="The worker whose memory is changed.", show_default=False
        ),
    ],
    at_step: Annotated[
        int,
        typer.Option(
            "--at-step", metavar="STEP", parser=options.value(OptionalIndex), help="The earliest step. -1 means now."
        ),
    ] = -1,
    target: Annotated[
        str, typer.Option("--target", metavar="weights|moments|result", help="The tensors to change.")
    ] = "weights",
    bit: Annotated[
        int,
        typer.Option(
            "--bit",
            metavar="N",
            parser=options.value(OptionalIndex),
            help="The index of the bit in the target. -1 lets the worker choose.",
        ),
    ] = -1,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Flip one bit in a worker's weights, in its optimizer's moments, or in the next result that it applies.

    Workers obey only if the job was started with --allow-chaos.
    """
    if target not in _TARGETS:
        raise UsageError(f"{target!r} cannot be spoilt", hint=did_you_mean(target, _TARGETS, "--target is one of"))
    asked = ChaosAsked(
        worker=worker,
        fault="flip-bit",
        target=cast("Literal['weights', 'moments', 'result']", target),
        at_step=at_step,
        bit=bit,
    )
    asyncio.run(_ask(options.settings(job=job, nats=nats), asked))


async def _ask(settings: Settings, asked: ChaosAsked) -> None:
    from reknit.launcher.job_reader import acting

    async with acting(settings) as (look, found, _live):
        if found.spec is None or not found.spec.chaos:
            raise UsageError(
                f"the workers of job {look.job!r} do not obey: it was not started for that",
                hint="start it with `reknit run --allow-chaos …`, or with REKNIT_CHAOS=1",
            )
        known = sorted(member.worker for member in found.members)
        if asked.worker not in known:
            hint = did_you_mean(asked.worker, known, "there are")
            raise UsageError(f"job {look.job!r} has no worker {asked.worker!r}", hint=hint)
        await look.bus.publish(look.job, asked)
        when = f"in step {asked.at_step} or later" if asked.at_step >= 0 else "now"
        output.note(f"{asked.worker} is asked to flip a bit of its {asked.target}, {when}")
