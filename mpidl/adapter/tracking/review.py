"""Repeats test passes on stored samples, before a finding on made-up ones is reported."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from mpidl.adapter.tensors import FLOAT, Arguments
from mpidl.adapter.tracking import failures
from mpidl.adapter.tracking.effects import are_close
from mpidl.adapter.trial import SAMPLES, ModuleTrial, TrialInput, find_output_shape
from mpidl.errors import ConfigError, FrozenWeightsError, is_memory_error
from mpidl.nn.module_interface import TrialRequest, refuse_outputs

MAX_PASSES = 8  # in search of a gradient for each parameter


class TrialReview:
    """Runs further passes on the instance of a trial. They do not change how it is called."""

    def __init__(self, module: torch.nn.Module, trial: ModuleTrial, request: TrialRequest) -> None:
        self._module = module
        self._trial = trial
        self._request = request
        self._input = trial.input
        if request.samples and not request.samples.runs_user_code:
            self._input = replace(trial.input, stored=request.samples)
        elif not trial.input.arguments.needs_samples:
            self._input = replace(trial.input, stored=None)
        self._input = self._with(needs_samples=True)

    def run(self, declared: Arguments) -> ModuleTrial:
        """Return the corrected trial.

        Args:
            declared: The arguments with the dtypes in which the fields are stored.

        Raises:
            ConfigError: The shape of an output sample depends on the batch size.
        """
        try:
            return self._correct(declared)
        except Exception as error:
            if not is_memory_error(error):
                raise
            return self._trial  # the run's own batches may be smaller

    def _correct(self, declared: Arguments) -> ModuleTrial:
        trial = self._trial
        arguments = trial.input.arguments
        is_usual = not (arguments.scalars or arguments.packer or trial.evaluation_error)
        may_repeat = self._request.may_repeat or arguments.needs_samples
        if is_usual and not (may_repeat and trial.is_repeatable):
            return trial  # further passes might advance its global state, and so change the run
        if trial.unused:
            trial = replace(trial, unused=self._find_unused())
        if trial.evaluation_error and self._is_regular(self._input):
            trial = replace(trial, evaluation_error=None)
        if trial.evaluation_error:
            return trial
        if arguments.scalars or arguments.packer:
            self._check_batch_axis()
        elif self._request.scalar_fields:
            trial = self._compare_scalars(trial)
        return replace(trial, doubts=tuple(self._doubt_floats(declared)))

    def _with(self, **changes: object) -> TrialInput:
        arguments = replace(self._input.arguments, **changes)  # type: ignore[arg-type]
        return replace(self._input, arguments=arguments)

    def _pass(
        self, tried: TrialInput, number: int = 0, samples: int = 0, *, train: bool = False
    ) -> Tensor | None:
        """Return the output of a pass, or None if it fails."""
        needs_autograd = train or self._trial.needs_autograd
        try:
            with tried.settings.device.seeded(number), torch.set_grad_enabled(needs_autograd):
                y = tried.call(self._module.train(train), number, samples)
                if train and y.requires_grad:
                    y.sum().backward()
                return y.detach()
        except FrozenWeightsError:
            raise
        except Exception as error:
            if not (isinstance(error, ConfigError) or failures.is_error_of_pass(error)):
                raise
            return None

    def _find_unused(self) -> tuple[str, ...]:
        unused = self._trial.unused
        parameters = dict(self._module.named_parameters())
        for number in range(MAX_PASSES):
            self._pass(self._input, number, train=True)
            unused = tuple(name for name in unused if parameters[name].grad is None)
            self._module.zero_grad()
            if not unused:
                break
        return unused

    def _is_regular(self, tried: TrialInput) -> bool:
        """Return whether a larger batch in evaluation mode gives the trial's output shape."""
        y = self._pass(tried, samples=SAMPLES + 1)
        return y is not None and (len(y), *find_output_shape(y)) == (
            SAMPLES + 1,
            *self._trial.output,
        )

    def _check_batch_axis(self) -> None:
        if not self._is_regular(self._trial.input):
            raise refuse_outputs(
                f"the module takes a batch, {self._input}, but with {SAMPLES + 1} samples it fails "
                "or returns other shapes for each sample",
                "let the first axis of each output be the batch, and no other",
            )

    def _compare_scalars(self, trial: ModuleTrial) -> ModuleTrial:
        """Detect a module that was written for (n,), and runs on (n, 1) only by broadcasting."""
        names = self._request.scalar_fields
        flat = self._with(scalars=names)
        if not self._is_regular(self._input):
            return replace(trial, needs_scalars=self._pass(flat, samples=SAMPLES + 1) is not None)
        for samples in (SAMPLES, SAMPLES + 1):  # one size may equal the width of a layer
            usual, other, again = (
                self._pass(tried, samples=samples) for tried in (self._input, flat, self._input)
            )
            if usual is None or other is None or again is None or usual.numel() != other.numel():
                return trial
        assert usual is not None and other is not None and again is not None
        if are_close(usual.flatten(), other.flatten(), 1e-2) or not are_close(usual, again):
            return trial
        return replace(trial, ambiguous_scalars=names)

    def _doubt_floats(self, declared: Arguments) -> list[str]:
        """Return a warning if integers are passed as floats only because the module rejects 0."""
        made_up = self._trial.input.arguments
        names = [
            name
            for name, dtype in made_up.dtypes.items()
            if dtype == FLOAT and declared.dtypes.get(name) == "int64"
        ]
        exact = self._with(dtypes={**made_up.dtypes, **dict.fromkeys(names, "int64")})
        if not names or made_up.needs_samples or self._pass(exact, train=True) is None:
            return []
        return [
            f"forward fails if {', '.join(names)} is 0, and therefore gets floats instead of "
            "integers. They are standardized, unless data.exact lists them"
        ]
