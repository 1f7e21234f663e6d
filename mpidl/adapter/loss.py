"""PyTorch functions and modules as losses, differentiated by autograd."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import DTypeLike, NDArray
from torch import Tensor
from torch.autograd.graph import Node

from mpidl.adapter.binding import ParameterBinding, is_trainable
from mpidl.adapter.binding.gradients import graph_nodes
from mpidl.adapter.coupling import CouplingWatcher, Trait
from mpidl.adapter.device import device_of
from mpidl.adapter.packing import unpack_outputs
from mpidl.adapter.snapshot.walk import display_name
from mpidl.adapter.state import stored
from mpidl.adapter.step.split import find_split_difference
from mpidl.adapter.step.terms import SUM, TorchReductions, divide_or_zero, to_number
from mpidl.adapter.target_forms import (
    BroadcastWatcher,
    FormTrial,
    add_unusual_forms,
    apply_form,
    choose_form,
    choose_trial_batch,
    describe_broadcast,
    describe_chosen_form,
    find_target_form,
    list_forms,
)
from mpidl.adapter.tensors import (
    channels_second,
    contiguous_copy,
    to_array,
    to_channels_last,
    to_tensor,
    transpose_series,
)
from mpidl.adapter.tracking import failures
from mpidl.adapter.tracking.attributes import Attributes, decode_state, export_state
from mpidl.adapter.tracking.effects import unstable_paths
from mpidl.backend import Array, Ops, accumulator
from mpidl.base.messages import list_names
from mpidl.base.usercode.python_state import Export, PythonState
from mpidl.errors import ConfigError, MpidlError
from mpidl.nn.frozen import LOSS
from mpidl.nn.layer import Backward, Layer, Runtime, ShapePreserving
from mpidl.nn.losses.base import Loss, LossResult, squeeze
from mpidl.nn.module_interface import OR_STEP, PackedOutputs, TargetForm, format_batch_shape
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.specs import ParameterSpec, Shape

STREAM = -1  # the last part of the key of random numbers; layers have their number there
STRICT_TOLERANCE = 2e-5  # relative; some more than the rounding of sums in float32
FORMS = "return the mean over the samples, losses.mean(), or a pair (sum, count)"


class _Reduced(NamedTuple):
    """The loss of one micro-batch, expressed as a sum and the count that the sum is divided by.

    Attributes:
        factor: Multiplier that turns `value` into the sum.
        denominator: The count. None for a mean over the samples, and `SUM` for an undivided sum.
            Like `factor`, it may be a scalar tensor on the device.
    """

    value: Any
    factor: Any = 1.0
    denominator: Any = None


class TorchLoss(Loss, PythonState):
    """A loss computed by a function of (outputs, targets) that returns a mean or (sum, count).

    Args:
        function: The function, or an object of a loss class.
        title: Name of the loss in messages.
        renew: Constructs another instance of the loss class, for the test before the run.

    Attributes:
        trained: The trainable parameters of a loss that is a module, by name.
        ignored_outputs: The positions of the packed outputs that had no effect in the trial.
        prefers_stored_form: Whether the trial starts with the targets of a DataLoader. Otherwise,
            floats have the shape of the outputs unless the loss then broadcasts them.
        target_form: See `InputSpec`.
        has_column_targets: Whether the stored targets (n,) were given as (n, 1).
        output_scales: The mean and std of each channel, if the function gets the predictions in
            the data's units.
        is_sum: Whether the function returns a sum over the samples, but not by `reduction="sum"`.
        finds_sums: Whether the trial may set `is_sum`.
        form_note: States the shapes, if the trial has set `target_form`.
        form_warning: Not empty if the loss broadcasts its targets in every form.
    """

    targets = "values"  # unused: any kind of targets is accepted
    capturable = False
    is_own = True
    transposes_series = False  # see `Arguments`
    packed: PackedOutputs | None = None
    prefers_stored_form = False
    target_form: TargetForm | None = None
    has_column_targets = False
    output_scales: tuple[np.ndarray, np.ndarray] | None = None
    is_sum = False
    finds_sums = True
    form_note = ""
    form_warning = ""
    broadcasts_implicitly = False

    def __init__(
        self,
        ops: Ops,
        function: Callable[[Any, Any], Any],
        title: str,
        renew: Callable[[], Any] | None = None,
    ) -> None:
        super().__init__(ops)
        self.function: Any = function
        self._renew = renew
        self.title = title
        self.has_weights = True
        self._device = device_of(ops)
        self.trained: dict[str, Any] = {}
        if isinstance(function, torch.nn.Module):
            with self._device.working():
                function.to(self._device.kind)
            self.trained = {n: p for n, p in function.named_parameters() if is_trainable(p)}
        self._stored = {id(parameter) for parameter in self.trained.values()}
        self._attributes = Attributes(function, self._stored, self._device.kind)
        self._layer: LossParameters | None = None
        self._intercepts = True
        # The count of a typical sample. Dividing by it keeps the gradients of micro-batches at the
        # scale of a mean, and makes the weight of a loss without masks exactly its samples.
        self._unit = 1.0
        self._is_trial = False
        self._nodes: list[Node | None] | None = None  # of the unpacked outputs, in a trial
        self.ignored_outputs: list[int] = []
        self._is_contiguous = False  # whether the function needs such tensors, as `view` does

    def layers(self) -> list[Layer]:
        """Return the layers to append to the model so that the loss's parameters are trained."""
        self._layer = LossParameters(self) if self.trained else None
        return [self._layer] if self._layer else []

    def try_on(self, call: Callable[[Loss], object]) -> None:
        """Run `call` on a separate instance of the loss, to detect its reduction (mean or sum)."""
        function = self.function if self._renew is None else self._renew()
        trial = TorchLoss(self.ops, function, self.title)
        if function is not self.function:
            self._attributes.unstable = frozenset(unstable_paths(self.function, function))
        self.is_reproducible = not self._attributes.unstable
        trial._is_trial, trial.has_weights = True, self.has_weights
        trial.finds_sums = self.finds_sums
        trial.transposes_series = self.transposes_series
        trial.packed, trial.output_scales = self.packed, self.output_scales
        trial.prefers_stored_form = self.prefers_stored_form
        trial.has_column_targets = self.has_column_targets
        try:
            call(trial)
        except MpidlError as error:
            if not failures.concerns_strides(error):
                raise
            self._is_contiguous = trial._is_contiguous = True
            call(trial)
        self._intercepts, self._unit = trial._intercepts, trial._unit
        self.depends_on_split, self.is_sum = trial.depends_on_split, trial.is_sum
        self.may_depend_on_split = trial.may_depend_on_split
        self.ignored_outputs = trial.ignored_outputs
        self.target_form = trial.target_form
        self.form_note, self.form_warning = trial.form_note, trial.form_warning
        self.broadcasts_implicitly = trial.broadcasts_implicitly
        self._attributes.restore((), self._stored)  # of an object from the user's file

    def export_state(self) -> Export:
        with self._device.working():
            return export_state(self._attributes, self._attributes.changes(self._stored))

    def import_state(self, data: bytes) -> None:
        with self._device.working():
            self._attributes.restore(decode_state(data, self.title).changes, self._stored)

    def load_parameters(self, values: Mapping[str, NDArray[Any]]) -> None:
        """Set the parameters of a loss that is not bound to a model, for an evaluation."""
        with self._device.working():
            for name in self.trained.keys() & values.keys():
                target = self.trained[name].detach()
                target = torch.view_as_real(target) if target.is_complex() else target
                target.copy_(torch.tensor(values[name]))

    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        """Accept any shapes; the function validates them itself."""

    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        return accumulator(np.dtype(dtype))  # of frames; `__call__` keeps that of the targets

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        return self.compute(outputs, targets, self.gradient_scale / max(global_count, 1))

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        samples, xp = len(outputs), self.ops.xp
        classes = targets.dtype.kind != "f"
        prediction = self.packed.select(outputs) if self.packed else outputs
        positions = math.prod(prediction.shape[1 : -1 if classes else None])
        if not samples:
            return LossResult(xp.zeros_like(outputs), 0, xp.zeros(0, outputs.dtype))
        self.has_trained = True
        with self._device.working(), self._layer.computing() if self._layer else nullcontext():
            x = to_tensor(outputs, self._device).detach()
            if self._is_trial:
                self._examine_forms(x.requires_grad_(), targets, outputs.shape)
            y = to_tensor(self.shape_targets(targets, outputs.shape), self._device)
            with self._user_code(x.requires_grad_(), y):
                unread = self._device.kind if self.ops.name == "torch" else ""
                value, factor, count = self._reduce(x, y, unread)
                if count is SUM:  # counts add up to 1 in the global batch
                    count = samples * scale / self.gradient_scale
                slope = self._differentiate(value, x, factor * scale)
            # Expand to one loss per row, like other losses, for metrics that sum rows.
            divisor = samples if count is None else count
            if torch.is_tensor(divisor):  # an invalid count fails the step, as a NaN loss does
                mean = divide_or_zero(value.detach() * factor, divisor)
                mean, count = mean.masked_fill(divisor < 0, math.nan), self._device.array(count)
            else:
                mean = value.detach() * (factor / divisor) if divisor else x.new_zeros(())
            losses = mean.to(x.dtype).expand(samples * positions)
            gradient, rows = (to_array(tensor, self._device) for tensor in (slope, losses))
        correct = _correct(prediction, targets) if classes else None
        weight = None if count is None else count * positions
        return LossResult(gradient, samples, rows, positions, correct, weight=weight)

    def shape_targets(self, targets: Array, outputs: Shape) -> Array:
        """Without a `target_form`, give float targets the shape of a batch of single outputs."""
        if self.target_form or self.packed or targets.dtype.kind != "f":
            return targets
        return targets.reshape(outputs) if squeeze(outputs) == squeeze(targets.shape) else targets

    def extend_graph(
        self, outputs: torch.Tensor, targets: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor | None, float, float]:
        """Compute the loss of a whole batch within the autograd graph of a module's `outputs`.

        Returns:
            The root of the backward pass, its gradient, and `total` and `present` of `LossResult`.
        """
        try:
            # The denominator of a whole batch cancels out, unless it is zero.
            value, factor, count = self._reduce(outputs, targets, intercepts=False)
            if math.isnan(number := value.item()):
                value, factor, count = self._reduce(outputs, targets)
        except (Exception, SystemExit) as error:
            if not failures.is_user_error(error):
                raise
            raise self._explain(error, outputs, targets) from error
        if not factor or count == 0:  # a mean of no targets may have NaN gradients
            return outputs, torch.zeros_like(outputs), 0.0, 0.0
        samples = outputs.shape[0]
        slope = None if factor == samples else torch.full_like(value, factor / samples)
        return value, slope, number * factor, count or samples

    def _differentiate(self, value: Any, x: Any, factor: Any) -> Any:
        """Return the gradient of `factor * value` with respect to `x`; store those of loss
        parameters.
        """
        is_unread = torch.is_tensor(factor)
        if not (is_unread or factor) or not value.requires_grad:
            return torch.zeros_like(x)

        def scaled(gradient: Any) -> Any:  # a mean of no targets may have NaN gradients
            product = gradient * factor
            return product.masked_fill_(factor == 0, 0) if is_unread else product

        parameters = self._layer.wanted() if self._layer else []
        slope, *others = torch.autograd.grad(value, [x, *parameters], allow_unused=True)
        if self._layer is not None:
            pairs = zip(parameters, others, strict=True)
            self._layer.gradients = [(p, scaled(g)) for p, g in pairs if g is not None]
        return torch.zeros_like(x) if slope is None else scaled(slope)

    def call_function(self, outputs: torch.Tensor, targets: torch.Tensor) -> object:
        """Call the user's function, with series in the order of the module."""
        dtype = outputs.dtype
        if self.output_scales is not None:
            outputs = self._to_data_units(outputs, *self.output_scales)
        outputs, targets = self._orient(outputs, targets)
        if self.target_form:
            targets = apply_form(self.target_form, targets, dtype)
        if self.packed:
            unpacked = unpack_outputs(self.packed.structure, outputs, self._nodes)
            return self.function(unpacked, contiguous_copy(targets))
        if self._is_contiguous:
            outputs, targets = contiguous_copy(outputs), contiguous_copy(targets)
        return self.function(outputs, targets)

    def _to_data_units(self, outputs: Tensor, mean: np.ndarray, std: np.ndarray) -> Tensor:
        """Undo the standardization of the predictions among the outputs."""
        if self.packed:
            places = self.packed.locate()
            shifts, factors = np.zeros(outputs.shape[1]), np.ones(outputs.shape[1])
            shifts[places], factors[places] = (np.resize(each, len(places)) for each in (mean, std))
            mean, std = shifts, factors
        ordered = to_channels_last(outputs)
        rows = ordered.reshape(-1, len(mean)).to(torch.promote_types(outputs.dtype, torch.float32))
        restored = rows * rows.new_tensor(std) + rows.new_tensor(mean)
        return channels_second(restored.view(ordered.shape))

    def _orient(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        if self.transposes_series and self.packed:
            return outputs, transpose_series(targets)
        if self.transposes_series and outputs.dim() == 3:
            return transpose_series(outputs), transpose_series(targets)
        return outputs, targets

    def _reduce(
        self, x: Any, targets: Any, device: str = "", *, intercepts: bool = True
    ) -> _Reduced:
        """Call the loss function, and express its result as a sum and a count of samples.

        Args:
            device: A device type on which the count may stay.
            intercepts: Whether to find the denominators of PyTorch's loss functions.
        """
        is_sum = intercepts and self.is_sum
        intercepts = intercepts and self._intercepts and self.has_weights
        reductions = TorchReductions() if intercepts else None
        with reductions or nullcontext():
            result = self.call_function(x, targets)
        if isinstance(result, tuple) and len(result) == 2:
            value, pair_count = self._check_pair(result[0], result[1], device)
            if self.has_weights:
                return _Reduced(value, 1 / self._unit, pair_count / self._unit)
            return _Reduced(value, divide_or_zero(len(x), pair_count))
        value = self._check_value(result)
        count = reductions.denominator_of(result, device) if reductions else None
        if is_sum or count is SUM:
            return _Reduced(value, 1.0, SUM)
        if count is None:
            return _Reduced(value, len(x))
        return _Reduced(value, count / self._unit, count / self._unit)

    def _examine_forms(self, x: Tensor, targets: Array, outputs: Shape) -> None:
        """Choose `target_form` if the targets have several plausible ones, and examine the loss."""
        self.target_form, self.is_sum = None, False
        stored = to_tensor(targets, self._device)
        prediction, oriented = self._orient(x, stored)
        shape, packed = tuple(prediction.shape), self.packed
        if packed:
            shape = (len(x), *packed.structure.shapes[packed.index or 0])
        may_cast = bool(packed and (packed.link or packed.index is None))
        forms = list_forms(oriented, shape, may_cast=may_cast, is_column=self.has_column_targets)
        if not self.prefers_stored_form or len(forms) == 1:
            shaped = to_tensor(self.shape_targets(targets, outputs), self._device)
            with warnings.catch_warnings(action="ignore"):  # PyTorch's, of the wrong form
                if not self._examine(x, shaped):
                    return
            forms = [find_target_form(self._orient(x, shaped)[1].shape)]
        sizes = [shape[1:], oriented.shape[1:], *(packed.structure.shapes if packed else ())]
        rows = choose_trial_batch(stored, sizes)
        batch = x.detach()[rows].requires_grad_(), stored[rows]
        trials = self._try_forms(*batch, forms)
        if trials and all(trial.broadcasts for trial in trials):
            trials += self._try_forms(*batch, add_unusual_forms(forms, oriented)[len(forms) :])
        self.target_form = forms[0]  # if all forms fail, `_examine` reports the error of this one
        if trials:
            chosen = choose_form(trials)
            if chosen is None:
                raise self._reject_forms(trials)
            self.target_form = chosen.form
            self.form_warning = describe_broadcast(chosen)
            self.broadcasts_implicitly = chosen.is_implicit
            self.form_note = describe_chosen_form(chosen, trials, forms[0], oriented.shape)
        self._examine(x, stored)

    def _reject_forms(self, trials: Sequence[FormTrial]) -> ConfigError:
        shapes = " and ".join(format_batch_shape(trial.shape[1:]) for trial in trials[:2])
        sizes = ", ".join(map(str, (-1, *trials[0].shape[1:])))
        return self._rejected(
            f"the shape of the targets is ambiguous: parts of the loss are written for {shapes}, "
            "and each shape makes another part pair the wrong samples",
            f"begin the loss with a reshape, such as targets = targets.reshape({sizes}), and write "
            "all parts for that shape",
        )

    def _try_forms(self, x: Tensor, targets: Tensor, forms: list[TargetForm]) -> list[FormTrial]:
        """Return the trial of each form on which the loss does not fail."""
        trials = []
        for form in forms:
            self.target_form = form
            try:
                with warnings.catch_warnings(action="ignore"):  # PyTorch's, of the wrong form
                    trials.append(self._try_form(x, targets, form))
            except ConfigError as error:
                if failures.concerns_strides(error) and not self._is_contiguous:
                    raise
        self._attributes.restore((), self._stored)
        return trials

    def _try_form(self, x: Tensor, targets: Tensor, form: TargetForm) -> FormTrial:
        with BroadcastWatcher(x, targets) as watcher:
            value = self._compute_number(x, targets)
        equal = rotated = math.nan
        with suppress(ConfigError):
            rotated = self._compute_number(x, targets.roll(1, 0))
            equal = self._compute_number(x, targets[:1].expand_as(targets).contiguous())
        broadcasts = frozenset(watcher.broadcasts)
        # TorchScript hides its operations, but a broadcast makes the targets' order irrelevant.
        if (
            not watcher.has_combined
            and equal != value
            and math.isclose(rotated, value, rel_tol=1e-6)
        ):
            broadcasts = frozenset({0})
        return FormTrial(
            form,
            shape=form.shape_of(self._orient(x, targets)[1].shape),
            value=value,
            broadcasts=broadcasts,
            is_implicit=watcher.is_implicit,
            idle_pairs=frozenset(watcher.idle_pairs),
            is_mean=not (broadcasts or self.differs_in_parts(x, targets)),
            ignores_targets=equal == value == rotated,
        )

    def _compute_number(self, x: Tensor, targets: Tensor) -> float:
        """Return the loss of a batch, computed from the initial attributes of the loss."""
        self._attributes.restore((), self._stored)
        with self._user_code(x, targets):
            value, factor, _ = self._reduce(x, targets)
        return float((value * factor).detach())

    def _examine(self, x: Any, targets: Any) -> bool:
        """Measure the loss's count per sample, and test whether micro-batching changes the loss.

        Returns:
            Whether the loss broadcasts outputs against targets.
        """
        self._nodes, self.is_sum = [], False
        with self._user_code(x, targets):
            with BroadcastWatcher(x, targets) as watcher:
                value, _, count = self._reduce(x, targets)
            self._reject_other_parameters(value)
        if used := set(graph_nodes([value])):
            self.ignored_outputs = [n for n, node in enumerate(self._nodes) if node not in used]
        self._unit = count / len(x) if count and count is not SUM else 1.0
        self.depends_on_split = self.differs_in_parts(x, targets)
        if self.depends_on_split and count is None and self.has_weights and self.finds_sums:
            self.is_sum = True
            self.is_sum = not self.differs_in_parts(x, targets, STRICT_TOLERANCE)
            self.depends_on_split = not self.is_sum
        self.may_depend_on_split = self.depends_on_split or self._may_couple(x, targets)
        self._intercepts = count is not None or self.depends_on_split
        return bool(watcher.broadcasts)

    def _may_couple(self, x: Tensor, targets: Tensor) -> bool:
        """Return whether other batches than this one may show that the loss couples samples."""
        values = []
        for seed in (0, 1):
            self._attributes.restore((), self._stored)
            with self._user_code(x, targets, seed), CouplingWatcher(x, targets) as watcher:
                value, _, count = self._reduce(x, targets)
            values.append(float(value.detach()))
        if not math.isclose(*values, rel_tol=STRICT_TOLERANCE):  # random or NaN: not comparable
            return True
        suspicious = Trait.COUPLED | Trait.SELECTED if count is None else Trait(0)
        if self.is_sum:
            suspicious = Trait.COUPLED
        if watcher.traits_of(value) & suspicious:
            return True
        return self.differs_in_parts(x, targets, STRICT_TOLERANCE)

    def differs_in_parts(self, outputs: Any, targets: Any, tolerance: float = 1e-3) -> bool:
        """Return whether splitting this batch into micro-batches changes the loss or its gradient.

        The test resets the attributes of the loss. It returns False for a loss that draws random
        numbers, because such a loss cannot be compared.
        """
        leaf, size = outputs.detach().requires_grad_(), len(outputs)

        def evaluate(parts: Sequence[tuple[int, ...]]) -> Iterator[list[tuple[Any, float]]]:
            for low, high, *seed in parts:
                x, y = leaf[low:high], targets[low:high]
                self._attributes.restore((), self._stored)
                with self._user_code(x, y, *seed):
                    value, factor, count = self._reduce(x, y)
                count = len(x) / size if count is SUM else count
                yield [(value * factor if factor else 0.0, len(x) if count is None else count)]

        parts = list(pairwise(sorted({0, size // 4, size // 2, size})))
        try:
            with torch.enable_grad():
                difference = find_split_difference(
                    evaluate, (0, size), parts, tolerance, leaves=[leaf], repeats=[(0, size, 1)]
                )
        except MpidlError:  # it fails on a part
            return True
        return bool(difference)

    @contextmanager
    def _user_code(self, x: Any, targets: Any, *variant: int) -> Iterator[None]:
        """Return a context for the user's loss code that seeds the RNGs and explains exceptions."""
        key = (0, 0, 0) if self.runtime is None else self.runtime.key
        try:
            with self._device.seeded(*key, STREAM, *variant), torch.enable_grad():
                yield
        except (Exception, SystemExit) as error:
            if not failures.is_user_error(error):
                raise
            raise self._explain(error, x, targets) from error

    def _explain(self, error: BaseException, x: torch.Tensor, targets: torch.Tensor) -> ConfigError:
        remedy = "correct the code at the line shown"
        if failures.is_shape_mismatch(error):
            outputs = self.packed.structure if self.packed else f"outputs of shape {tuple(x.shape)}"
            remedy = (
                f"make it take {outputs} and targets of shape "
                f"{tuple(targets.shape)}; images have their channels second"
            )
        elif isinstance(error, TypeError | AttributeError):
            remedy += ", or wrap the loss in a function of (outputs, targets)"
            if self.packed:
                remedy += f", whose outputs are {self.packed.structure}"
            remedy += f"; {OR_STEP}"
        cause = failures.describe_failure(error, self.function)
        return self._rejected(f"the loss fails: {cause}", remedy)

    def _reject_other_parameters(self, value: Any) -> None:
        entries = self._attributes.entries.items()
        names = {id(e.value): display_name(path) for path, e in entries if e.kind == "value"}
        others = [
            names.get(id(leaf), f"a Parameter of shape {tuple(leaf.shape)}")
            for leaf in _leaves(value)
            if id(leaf) not in self._stored
            and (id(leaf) in names or isinstance(leaf, torch.nn.Parameter))
        ]
        if others:
            raise self._rejected(
                f"the loss uses {list_names(others)}, but only parameters of a loss module are "
                "trained",
                "make the loss a torch.nn.Module with these as its parameters, or call "
                "requires_grad_(False) on them",
            )

    def _check_pair(self, total: Any, count: Any, device: str = "") -> tuple[Any, Any]:
        if getattr(count, "requires_grad", False):
            raise self._rejected("the count of a pair (sum, count) must not require a gradient")
        try:
            count = to_number("count", count, self.title, device)
        except ConfigError as error:
            raise self._rejected(error.what) from None
        if torch.is_tensor(count):  # the trial has checked the sum, which may be constant here
            return torch.as_tensor(total).to(count.device).reshape(()), count
        if not 0 <= count < math.inf:
            raise self._rejected(f"the count must be finite and not negative, but is {count}")
        return self._check_value(total) if count else torch.zeros(()), count

    def _check_value(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor) and value.numel() == 1 and value.requires_grad:
            return value.reshape(()) if value.dim() else value
        what = f"a tensor of shape {tuple(value.shape)}" if isinstance(value, torch.Tensor) else ""
        if what and value.numel() == 1:
            what = "a number that does not depend on the outputs"
        raise self._rejected(f"the loss returns {what or type(value).__name__}, not one number")

    def _rejected(self, what: str, remedy: str = FORMS) -> ConfigError:
        return ConfigError(what, where=self.title, setting="loss.name", remedy=remedy)


class LossParameters(ShapePreserving):
    """An identity layer at the end of a model that stores the trainable parameters of the loss.

    Attributes:
        gradients: The parameters with the gradients that the loss has just computed for them.
    """

    kind = LOSS
    reports_gradients = True

    def __init__(self, loss: TorchLoss) -> None:
        super().__init__()
        self.loss = loss
        self.gradients: list[tuple[Any, Any]] = []
        self._initial = {name: np.array(stored(p)) for name, p in loss.trained.items()}
        self._train = False

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        return [
            ParameterSpec(name, values.shape, draw=partial(self._draw, name))
            for name, values in self._initial.items()
        ]

    def _draw(self, name: str, seed: int) -> NDArray[Any]:
        return self._initial[name]

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        self._device = device_of(ops)
        with self._device.working():
            self._binding = ParameterBinding(
                self.loss.function, self.name, parameters, self._device
            )

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        with self._device.working():
            self._binding.before_forward()
        self.gradients, self._train = [], train
        return x, self._backward

    def wanted(self) -> list[Any]:
        """Return the parameters that the current pass needs gradients for."""
        return [p for p in self.loss.function.parameters() if p.requires_grad and self._train]

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Return a context that tracks how the loss uses and modifies its parameters."""
        self._binding.begin_pass(train=self._train, absent=False)
        try:
            yield
        finally:
            self._binding.after_forward(train=self._train)

    def _backward(self, dy: Array) -> Array:
        gradients, self.gradients = self.gradients, []  # a rollout passes here for each frame
        with self._device.working():
            self._binding.before_backward(self.runtime.ready)
            if gradients:
                torch.autograd.backward(*zip(*gradients, strict=True))
            self._binding.after_backward()
        return dy


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the leaf tensors that would get a gradient in a backward pass from `value`."""
    return (node.variable for node in graph_nodes([value]) if hasattr(node, "variable"))


def _correct(outputs: Any, targets: Any) -> Array | None:
    """Return a mask of correct predictions if the outputs are class scores, otherwise None."""
    if squeeze(outputs.shape[:-1]) != squeeze(targets.shape):
        return None
    mask: Array = (outputs.argmax(-1).reshape(-1) == targets.reshape(-1)).astype(np.uint8)
    return mask
