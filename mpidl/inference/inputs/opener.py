"""Passes new files through the function that has read a model's training files."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from mpidl.comm.context import Context, together
from mpidl.config.load import guard_code
from mpidl.data.opener.calling import opening_files
from mpidl.data.opener.function import Opener, OpenerChoice
from mpidl.inference.predict import Predictor
from mpidl.storage import SealFor, current_operation


class ModelOpener:
    """The function of --open for one model: the user's choice, or else the remembered function."""

    def __init__(
        self, predictor: Predictor, context: Context | None, choice: OpenerChoice | None = None
    ) -> None:
        spec = predictor.spec
        plan = spec.step_data.plan if spec.step_data else spec.plan
        self._stored = plan.opener if plan else None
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
