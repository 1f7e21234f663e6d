"""Opens new files and named values for a trained model. Every command and method uses `open_new`.

Arrays without names pass through `mpidl.assembly.by_name.read_arrays` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from mpidl.assembly.history.ranges import ColumnRanges, RangeWatch
from mpidl.base.log import WarningText, logger, merge_notes
from mpidl.comm.context import Context, single_rank, together
from mpidl.config.load import guard_code
from mpidl.data.schema.plan import OpenerPlan
from mpidl.data.sources.source import Source
from mpidl.importers.opener.calling import opening_files
from mpidl.importers.opener.file import find_results
from mpidl.importers.opener.function import NO_OPENER, Opener, OpenerChoice
from mpidl.inference.custom.as_trained import holds_table, open_step_arrays, open_table
from mpidl.inference.inputs.samples import (
    RawSamples,
    SampleSource,
    follow_samples,
    open_samples,
)
from mpidl.inference.predict import Predictor
from mpidl.report.stored import RANGES
from mpidl.storage import SealFor, current_operation
from mpidl.task import TASKS, InputSpec, Task
from mpidl.task.spec import CUSTOM


class ModelOpener:
    """The function of --open for one model: the user's choice, or else the remembered function."""

    def __init__(
        self, spec: InputSpec, context: Context | None, choice: OpenerChoice | None = None
    ) -> None:
        self._stored = spec.opener
        self._context = context
        self._choice = choice or OpenerChoice()
        self._opener: Opener | None = None

    def opening(
        self,
        paths: Sequence[Path],
        out: Path | None = None,
        seal_for: SealFor = (),
        format: str | None = None,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> AbstractContextManager[Sequence[Path]]:
        """Return `opening_files`, or the paths themselves if no function applies. Collective."""
        if not (self._choice.name or self._stored) or find_results(paths[0]):
            return nullcontext(paths)
        with together(self._context, "choosing the data"):
            applies = self._choice.applies(paths, self._stored, format)
        if not applies:
            return nullcontext(paths)
        if self._opener is None:
            with guard_code(current_operation().security):
                self._opener = self._choice.load(self._stored, self._context)
        return opening_files(
            paths, self._opener, self._context, out, seal_for, should_stop=should_stop
        )


class NewInput(NamedTuple):
    """The result of `open_new`.

    Attributes:
        samples: The checked inputs of a built-in task; None for a custom step.
        source: The fields of raw files, which a custom step gets; None for a stored dataset.
    """

    samples: SampleSource | None
    source: Source | None

    def read(self, limit: int | None = None) -> dict[str, Any]:
        """Return the fields of all samples, or of the first ones."""
        if self.samples is not None:
            return self.samples.read(0, min(len(self.samples), limit or len(self.samples)))
        assert self.source is not None
        return self.source.read(0, min(self.source.samples, limit or self.source.samples))


@contextmanager
def open_new(
    model: Predictor | Task | InputSpec,
    paths: Sequence[Path],
    context: Context | None = None,
    options: Mapping[str, Any] | None = None,
    *,
    scored: bool = False,
    function: ModelOpener | bool = True,
    as_table: bool | None = None,
    aligns: bool = True,
) -> Iterator[NewInput]:
    """Open new input like the model's training data, and log the notes. Collective.

    It applies the function of --open, the stored plan, the units, axes and windows, and the
    training means.

    Args:
        model: A predictor, which follows the grid size of the input, or only its description.
        paths: Raw files, named values from `with_results`, or a built-in task's stored dataset.
        context: The ranks; None for this process alone, without starting MPI.
        options: The user's arguments of `open_source`.
        scored: The targets are needed too.
        function: Whether files pass through the function of --open, or the function to use.
        as_table: Whether a custom step gets exactly its trained columns or images, instead of any
            arrays. By default, it gets them if the input has that kind.
        aligns: If false, reject coordinates in another order instead of aligning them.

    Raises:
        DataError: The input cannot be read, or does not match the model.
    """
    spec = model if isinstance(model, InputSpec) else model.spec
    options = options or {}
    if isinstance(function, bool):
        function = ModelOpener(spec, context, None if function else OpenerChoice(NO_OPENER))
    with ExitStack() as resources:
        paths = resources.enter_context(function.opening(paths))
        given = {**options, "context": context}
        if spec.task == CUSTOM:
            if as_table is None:
                as_table = _holds_trained_kind(paths, spec, options)
            read = open_table if as_table else open_step_arrays
            source = read(paths, spec, given, scored=scored, aligns=aligns)
            opened = NewInput(None, source)
            notes = [note for note in source.notes if as_table or isinstance(note, WarningText)]
        else:
            if isinstance(model, Predictor):
                follow_samples(model, paths, context or single_rank(), options)
                model = model.task
            elif isinstance(model, InputSpec):
                model = TASKS[spec.task](TASKS[spec.task].Options(), spec)
            samples = open_samples(
                paths, model, context, scored=scored, options=options, aligns=aligns
            )
            resources.enter_context(closing(samples))
            opened = NewInput(samples, samples.source if isinstance(samples, RawSamples) else None)
            notes = merge_notes(opened.source.notes if opened.source else ())
        for note in notes if context is None or context.is_root else ():
            is_shared = context is None and isinstance(note, WarningText)
            (logger.shared_warning if is_shared else logger.notice)(note)
        yield opened


def _holds_trained_kind(paths: Sequence[Path], spec: InputSpec, options: Mapping[str, Any]) -> bool:
    if not (trained := spec.step_data):
        return False
    if trained.is_table:
        return holds_table(paths, trained, options)
    return trained.has_images and paths[0].is_dir()


def watch_ranges(predictor: Predictor, context: Context) -> RangeWatch | None:
    """Return a counter of inputs far outside their training range, if known. Collective."""
    if not predictor.has_run:
        return None
    read = partial(RANGES.read_beside, predictor.path)
    ranges = context.on_root(read, "reading the ranges", ColumnRanges | None)
    return RangeWatch(predictor.task, ranges) if ranges else None


def without_opener_code(spec: InputSpec) -> InputSpec:
    """Return a spec for a server's clients, with only the name of the function of --open."""
    if (opener := spec.opener) is None:
        return spec
    named = OpenerPlan(opener.name, opener.sha256)
    if (trained := spec.step_data) and trained.plan:
        spec = replace(spec, step_data=replace(trained, plan=replace(trained.plan, opener=named)))
    return replace(spec, plan=spec.plan and replace(spec.plan, opener=named))
