"""Variables of the script's own that steer its training, though nobody has tracked them.

    state.begin(frame)                 before the first step
    state.enter(step, frame)           the script has come to a step's loop over the micro-batches
    state.watch() … state.changed()    around each micro-batch
    state.export(), state.expect(data) on their way to a worker that comes later

`program_slice` says which they are. What changes from step to step goes with the state to whoever comes later, so that
a counter or the stage of a curriculum is there what it is elsewhere. What changes from one micro-batch to the next is
another one on each worker, and on each number of them: that is refused.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FrameType
from typing import Any, NoReturn

import numpy as np
import torch

from reknit.runtime import log, msgpack_codec
from reknit.runtime.errors import RefusedByJob, ReknitError, StateError
from reknit.worker.data.variables_in_scope import variables, walk
from reknit.worker.process import script_misuse
from reknit.worker.process.failure import one_line

from . import program_slice, resolve_objects, value_snapshot
from .micro_batch_changes import MicroBatchChanges, refuse
from .program_slice import Outputs, Slice
from .resolve_objects import UNKNOWN, Variable
from .value_snapshot import SCALARS, State, Tracked

_log = log.get("script")
_NOW_AND_THEN = 10
_NAMED = 5


class OwnVariables:
    """See the module; main thread.

    Args:
        roots: objects by name: the tracked ones, the dataset, the collate function.
        tracked: gives the tensors that travel anyway.
        refused: tells the job that this worker cannot take part, and why.
        frame: where the script asks for its steps.
    """

    def __init__(
        self,
        roots: Mapping[str, Any],
        tracked: Callable[[], Tracked],
        refused: Callable[[str], None] = lambda _why: None,
        frame: FrameType | None = None,
    ) -> None:
        self._roots = roots
        self._tracked = tracked
        self._refused = refused
        self._made_at = {id(one): one.f_lineno for one in resolve_objects.of_the_script(frame)}
        self._frame: FrameType | None = None
        self._inner: tuple[FrameType, ...] = ()
        self._outer: tuple[FrameType, ...] = ()
        self._slice = Slice()
        self._outputs: Outputs | None = None
        self._step: Any = None
        self._objects: list[tuple[Variable, Any]] = []
        self._entered = False
        self._steps = 0
        self._first: dict[str, object] = {}
        self._networks: dict[int, object] = {}
        self._expected: dict[str, Any] | None = None
        self._resumed = False
        self.batches = MicroBatchChanges(self._variables, tracked)  # what each micro-batch changes
        self._seen: dict[str, Any] = {}
        self._changing: set[str] = set()

    def close(self) -> None:
        """Hold nothing of the script's any more."""
        self._frame, self._inner, self._outer, self._slice, self._step = None, (), (), Slice(), None
        self._objects.clear()
        self.batches.forget()
        self._outputs = None
        self._seen.clear()

    # -------------------------------------------------------------------------------------------- where the script is

    def begin(self, frame: FrameType | None) -> None:
        """The script asks for its first step: what has it made so far?"""
        with self._whatever_it_holds():
            running = list(resolve_objects.of_the_script(frame))
            # not a generator that the script has put around the steps: `for step in logged(steps)`
            training = (one for one in running if not one.f_code.co_flags & inspect.CO_GENERATOR)
            self._frame = next(training, running[0] if running else None)
            if self._frame is None:
                self._slice = Slice(unread="no source of it is to be had")
            self._look_through()
            networks = (one for _, _, one in walk({"": variables(frame)}, 2) if isinstance(one, torch.nn.Module))
            tracked = self._tracked()
            self._networks = {id(one): value_snapshot.mark(value_snapshot.held(one, tracked)) for one in networks}
            self._first = self._marks()

    def _marks(self) -> dict[str, object]:
        tracked = self._tracked()
        return {
            one.path: value_snapshot.mark(value_snapshot.held(one.get(), tracked), tracked)
            for one in self._slice.before_step
        }

    def enter(self, step: Any, frame: FrameType | None) -> None:
        """The script has come to the loop over the micro-batches of a step.

        Raises:
            RefusedByJob: the script counts in a way that a worker which comes later cannot go on with.
            UsageError: early in a run: its loss depends on the order in which this worker gets its micro-batches.
        """
        if self._frame is None:
            return
        with self._whatever_it_holds():
            running = list(resolve_objects.of_the_script(frame))
            moved = not self._entered or self._frame not in running
            if moved:  # it went through a generator of the script's own, or another call goes on with the steps
                holders = (one for one in reversed(running) if any(v is step for v in one.f_locals.values()))
                self._frame = next(holders, self._frame)
            here = running.index(self._frame) if self._frame in running else 0
            before, self._inner, self._step = self._inner, tuple(running[:here][::-1]), step
            if moved or [one.f_code for one in self._inner] != [one.f_code for one in before]:
                self._look_through()
            if not self._entered:
                self._entered = True
                self._first = self._marks() | self._first
        self._steps += 1
        for one in self._slice.gathered if 1 < self._steps <= script_misuse.EARLY else ():
            value = value_snapshot.held(one.get(), self._tracked())
            if isinstance(value, (*SCALARS, list, collections.deque, torch.Tensor, np.ndarray)) and value is not None:
                refuse(step.index, one.path)  # of a table, which may be a cache, only the size may have been looked at
        if self._slice.positions and self._steps > 1:  # an optimizer that steps in there is refused for that, before
            name = self._slice.positions[0]
            script_misuse.refuse(
                step.index,
                f"position {name}",
                f"the loss depends on {name}, which goes along with the micro-batches of this worker alone",
                hint="each worker goes through its own ones, and through more if a peer dies; what belongs to a "
                "sample belongs into the dataset",
            )
        self.take_over()
        if self._resumed and self._slice.counters:
            script_misuse.tell("resumed", f"{_counts(self._slice.counters[0])}. In this resumed run it has begun anew")
        self._resumed = False
        self._look()

    @contextlib.contextmanager
    def _whatever_it_holds(self) -> Iterator[None]:
        """Scripts hold anything: what is too odd to be looked at ends nobody's training, only our looking."""
        try:
            yield
        except ReknitError:
            raise
        except Exception as error:  # noqa: BLE001 - as it says
            _log.debug("what the script keeps was not looked at", exc_info=error)
            self._frame, self._slice = None, Slice(unread=one_line(error))

    def _look_through(self) -> None:
        if self._frame is not None:
            self._slice = program_slice.take(self._frame, self._step, self._roots, self._inner, self._made_at)
            self._outputs, self._outer = None, tuple(resolve_objects.of_the_script(self._frame))
            held = ((one, one.get()) for one in self._slice.before_step)
            self._objects = [(one, value) for one, value in held if not isinstance(value, SCALARS)]

    def _look_again(self) -> None:
        """What the script has made anew since (`state = state.next()`) has attributes of its own."""
        if any(one.get() is not value and value_snapshot.is_an_object(value) for one, value in self._objects):
            self._look_through()

    @property
    def goes_on(self) -> bool:
        """The script may catch an error in a micro-batch, and go on with the next."""
        return self._slice.catches

    def _variables(self) -> Iterator[Variable]:
        """Those that steer from here on."""
        return self._here(self._slice.in_step)

    def _here(self, variables: Iterable[Variable]) -> Iterator[Variable]:
        """Variables as they are in the functions that are being run now: each step may call them anew."""
        inner = {one.f_code: one for one in self._inner}
        for one in variables:
            if isinstance(one.holder, FrameType) and one.holder not in self._outer:
                if one.holder.f_code in inner:
                    yield dataclasses.replace(one, holder=inner[one.holder.f_code])
            else:
                yield one

    def _needed_later(self) -> Outputs:
        """What the script prints, saves or uses at its end; looked for when somebody is to be given it."""
        if self._outputs is None and self._frame is not None:
            self._outputs = program_slice.take_outputs(self._frame, self._step, self._roots, self._inner)
        return self._outputs or Outputs()

    def wants_batch(self, step: int, *, first: bool) -> bool:
        """True if this worker should go through a micro-batch in a step that has none for it, to have its `loss`, say.

        Args:
            step: its number.
            first: it is the first one of an epoch, or that this worker's script goes through.
        """
        reads = self._needed_later().reads_batches
        return reads == "always" or (reads == "sometimes" and (first or step % _NOW_AND_THEN == 0))

    def look(self, frame: FrameType | None) -> None:
        """The script is between two steps: what has changed since the last time?"""
        with self._whatever_it_holds():
            found = ((path, one) for _, path, one in walk({"": variables(frame)}, 2))
            now = {path: value_snapshot.look(one) for path, one in found if isinstance(one, (*SCALARS, torch.Tensor))}
            before, self._seen = self._seen, now
            for path, was in before.items():
                value = now.get(path, was)
                # (a tensor that is made anew in each step, such as the loss, is nothing that is kept)
                if value != was and not (isinstance(was, tuple) and was[:1] != value[:1]):
                    self._changing.add(path)

    def stuck(self) -> str:
        """Names of what changes from step to step, matters, and cannot go along to who comes later."""
        found: list[str] = []
        with self._whatever_it_holds():
            _, found = self._pack(self._slice.before_step, self._needed_later().before_step)
        return ", ".join(path.rpartition("().")[2] for path in found)

    def changing(self) -> str:
        """Names of what changes from step to step and is not known to go along; for the middle of a sentence."""
        known = {one.path.rpartition("().")[2] for one in (*self._slice.before_step, *self._slice.in_step)}
        names = sorted(self._changing - known, key=lambda name: (name.count("."), name))
        return self.stuck() or ", ".join(names[:_NAMED]) + (" and others" if len(names) > _NAMED else "")

    # ------------------------------------------------------------------------------------------- around a micro-batch

    def watch(self) -> None:
        """A micro-batch is handed to the script; in a long run most are not looked at, and cost nothing."""
        if self.batches.count():
            with self._whatever_it_holds():
                self.batches.begin()

    def changed(self, step: int) -> bool:
        """The script is done with it: see `MicroBatchChanges.end`.

        Raises:
            UsageError: early in a run: the loss depends on a number that each micro-batch changes.
        """
        doubted = False
        if self.batches.looked_at:
            with self._whatever_it_holds():
                doubted = self.batches.end(step)
        self._look()
        return doubted

    def _look(self) -> None:
        if self.batches.early:
            with self._whatever_it_holds():
                self.batches.look()

    # ------------------------------------------------------------------------------------------------------ on its way

    def _say_if_unread(self) -> None:
        """Nothing of the script's own goes along where nothing is known of it: whoever counts on that must know."""
        if self._slice.unread:
            script_misuse.tell(
                "unread",
                f"the script could not be looked through ({self._slice.unread}): what it keeps in variables of its own "
                "begins anew in workers that come later, and in resumed runs. If the training depends on any, give it "
                "to ring.track",
            )

    def export(self) -> bytes:
        """What has changed since the first step, for a worker that begins where the script is now: in a step.

        Raises:
            StateError: something in it cannot travel.
        """
        data = b""
        with self._whatever_it_holds():
            self._look_again()
            data, stuck = self._pack(self._variables(), self._here(self._needed_later().in_step))
            if stuck:
                raise StateError(_stuck(stuck[0]))
        self._say_if_unread()
        return data

    def export_before(self) -> bytes:
        """The same between two steps."""
        data = b""
        with self._whatever_it_holds():
            self._look_again()
            data, stuck = self._pack(self._slice.before_step, self._needed_later().before_step)
            for path in stuck[:1]:
                why = f"{_stuck(path)}: a run that is resumed begins with another one. Give it to ring.track"
                script_misuse.tell(f"stuck {path}", why)
        self._say_if_unread()
        return data

    def restore(self, data: bytes) -> None:
        """Take over what `export_before` gave: the script is at the begin of a step."""
        self._resumed = bool(data)
        self._put_all(
            (*self._slice.before_step, *self._needed_later().before_step), msgpack_codec.unpack(data) if data else {}
        )

    def _pack(self, steering: Iterable[Variable], outputs: Iterable[Variable]) -> tuple[bytes, list[str]]:
        """Values that have changed, and the paths of those that matter and cannot travel."""
        tracked = self._tracked()
        found: dict[str, Any] = {}
        stuck = [one.path for one in steering if not self._take(one, found, tracked)]
        stuck += [one.path for one in outputs if one.path not in found and not self._take_output(one, found, tracked)]
        return msgpack_codec.pack(found), stuck

    def _take(self, one: Variable, found: dict[str, Any], tracked: Tracked) -> bool:
        """Copy the value of what steers the training, if it has changed; False if it should go along and cannot."""
        value = value_snapshot.held(one.get(), tracked)
        mark = value_snapshot.mark(value, tracked)
        if self.batches.counts[one.path]:
            return True
        if mark is None:  # a history that has become too long; of other things it may be a cache
            return not (value_snapshot.is_a_container(value) and one.path in self._slice.changed)
        if self._first.get(one.path) == mark:
            return True
        if isinstance(one.holder, FrameType) and one.holder is not self._frame and isinstance(value, str):
            return True  # a function's own: nothing tells whether it is another one on each machine
        coded = value_snapshot.encode(value, one.path, tracked)
        if coded is not None:
            found[one.path] = coded
        return coded is not None or one.path not in self._first or one.path in self.batches.caches

    def _take_output(self, one: Variable, found: dict[str, Any], tracked: Tracked) -> bool:
        """The same of what is only needed later: what cannot go along stays behind, but for copies of the weights."""
        value = value_snapshot.held(one.get(), tracked)
        if value is UNKNOWN or isinstance(value, bool):  # `first = ring.lead` is nobody else's
            return True
        if isinstance(value, State) and self._networks.get(id(one.get())) == value_snapshot.mark(value):
            return True  # nobody has changed it
        coded = value_snapshot.encode(value, one.path, tracked)
        if coded is not None:
            found[one.path] = coded
        return coded is not None or not value_snapshot.is_like(value, tracked)

    def expect(self, data: bytes) -> None:
        """Values have come with the state."""
        self._expected = msgpack_codec.unpack(data) if data else None

    def take_over(self) -> None:
        """Put them in place: the script is where they were taken, at its micro-batches.

        Raises:
            RefusedByJob: the script counts in a way that a worker which comes later cannot go on with.
        """
        expected, self._expected = self._expected, None
        if expected is None or self._frame is None:
            return
        self._put_all((*self._variables(), *self._here(self._needed_later().in_step)), expected)
        if self._slice.counters:
            self._refuse_us(_counts(self._slice.counters[0]))

    def _refuse_us(self, why: str) -> NoReturn:
        self._refused(why)
        raise RefusedByJob(why)

    def _put_all(self, variables: Iterable[Variable], coming: Mapping[str, Any]) -> None:
        here, tracked = {one.path: one for one in variables}, self._tracked()
        for path, coded in coming.items():
            value = value_snapshot.decoded(coded, tracked)
            try:
                if path in here and value_snapshot.mark(here[path].get()) != value_snapshot.mark(value):
                    value_snapshot.put(here[path], value)
            except Exception as error:  # noqa: BLE001 - an attribute may refuse whatever it likes
                self._refuse_us(f"{path}, on which the training depends, cannot be set here: {one_line(error)}")


def _counts(name: str) -> str:
    return (
        f"the training depends on {name}, which goes along with the steps that this worker itself has gone through: "
        "take it from step.index or step.epoch"
    )


def _stuck(path: str) -> str:
    return f"the training depends on {path}, which changes, cannot go along by itself as it is, and is not tracked"
