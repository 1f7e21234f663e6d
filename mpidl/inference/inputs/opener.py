"""Passes new files through the function that has read a model's training files."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from msgspec.structs import replace

from mpidl.comm.context import Context, together
from mpidl.config.load import guard_code
from mpidl.data.opener.calling import opening_files
from mpidl.data.opener.function import Opener, OpenerChoice
from mpidl.data.schema.plan import OpenerPlan
from mpidl.inference.predict import Predictor
from mpidl.storage import SealFor, current_operation
from mpidl.task import InputSpec


class ModelOpener:
    """The function of --open for one model: the user's choice, or else the remembered function."""

    def __init__(
        self, predictor: Predictor, context: Context | None, choice: OpenerChoice | None = None
    ) -> None:
        self._stored = predictor.spec.opener
        self._context = context
        self._choice = choice or OpenerChoice()
        self._opener: Opener | None = None

    def opening(
        self,
        paths: Sequence[Path],
        out: Path | None = None,
        seal_for: SealFor = (),
        format: str | None = None,
    ) -> AbstractContextManager[Sequence[Path]]:
        """Return `opening_files`, or the paths themselves if no function applies. Collective."""
        if not (self._choice.name or self._stored):
            return nullcontext(paths)
        with together(self._context, "choosing the data"):
            applies = self._choice.applies(paths, self._stored, format)
        if not applies:
            return nullcontext(paths)
        if self._opener is None:
            with guard_code(current_operation().security):
                self._opener = self._choice.load(self._stored, self._context)
        return opening_files(paths, self._opener, self._context, out, seal_for)


def without_opener_code(spec: InputSpec) -> InputSpec:
    """Return a built-in task's spec for a server's clients, with only the function's name."""
    if spec.plan is None or (opener := spec.plan.opener) is None:
        return spec
    return replace(spec, plan=replace(spec.plan, opener=OpenerPlan(opener.name, opener.sha256)))
