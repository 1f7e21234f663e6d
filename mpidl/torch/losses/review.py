"""Wraps `torch.autograd.backward`, to scale the terms of a loss before they are differentiated."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cache, partial, wraps
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.autograd.graph import Node

from mpidl import distributed as dist
from mpidl.base.patches import private
from mpidl.base.patches.replace import BACKWARD
from mpidl.base.patches.untraced import untraced
from mpidl.collectives.norm_order import hash_place
from mpidl.comm import objects
from mpidl.distributed.groups import world
from mpidl.distributed.negotiation import CallRequest, negotiator_of, synchronize_ranks
from mpidl.errors import ConfigError
from mpidl.sync.consistency import is_check_due
from mpidl.torch.batches.noise import NoiseWatch
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.gradients.replica import find_hooked_parameters, run_hooks_afterwards
from mpidl.torch.gradients.tracking import owner_of
from mpidl.torch.losses.probe import (
    TermProbe,
    has_batch_statistic,
    has_local_norm,
    is_coupled,
    probe_term,
)
from mpidl.torch.losses.scales import (
    LossDeclaration,
    RankTerm,
    Scale,
    TermScaler,
    coupling_error,
    match_terms,
)
from mpidl.torch.losses.summary import LossSummary, TermReader
from mpidl.torch.losses.terms import LossTerm, find_terms

_CALL = "backward"
_REMEDY = "each backward pass must reach the same modules on all ranks"
_STATISTIC_PASSES = 8  # in which constants are compared; two ranks may have equal counts by chance
_NOISE_BATCHES = 8  # in which equal noise is an error; the loop may have saved nothing later on
_noise = NoiseWatch()  # outside the loader, in which `State` would find the script's generators


class LossReview:
    """Makes the losses of one loader's batches add up to those of the global batches.

    Attributes:
        current: The review of the latest loader of `use_all_ranks`.
    """

    current: LossReview | None = None

    def __init__(self) -> None:
        self._is_synchronized = True
        self._scaler = TermScaler()
        self._passes = 0
        self._batches = 0  # the earlier ones that had a backward pass
        self._has_pass = False  # in the current batch
        self._probes = 0  # unlike the passes, also equal on ranks that have waited in `join`
        self._probes_again = False
        self._differed = False  # then the next summaries are gathered without being compared first
        # Both have the signatures of a loss and of its term. A penalty also has a fixed shape.
        self._local_terms: set[tuple[int, str]] = set()
        self._penalties: set[tuple[int, str, tuple[int, ...]]] = set()
        # The latest loss that was equal on all ranks, its digest, and its scales
        self._repeated: tuple[LossSummary, int, dict[int, Scale]] | None = None

    def declare(self, declaration: LossDeclaration | None, *, synchronized: bool) -> None:
        """Add the arguments `loss` and `synchronized` of a call of `use_all_ranks`."""
        self._scaler.declaration = declaration or self._scaler.declaration
        self._is_synchronized &= synchronized
        self._repeated = None

    def activate(self) -> None:
        """Review the backward passes from now on."""
        LossReview.current = self
        batch_weights.loss_scale = 1.0
        _noise.clear()
        self._repeated = None
        if dist.size() > 1:
            _wrap_backward()

    def begin_batch(self, *, is_first: bool) -> None:
        """Note the states of the script's generators in the first batches, and after 8, 16, ..."""
        if LossReview.current is not self or self._scaler.declaration == "per_rank":
            return
        self._batches += self._has_pass
        if dist.size() > 1 and (self._batches < _NOISE_BATCHES or self._batches.bit_count() == 1):
            _noise.capture(searches=is_first or self._has_pass)
        else:
            _noise.clear()
        self._has_pass = False

    def prepare(self, losses: list[Tensor], hooks: ExitStack) -> None:
        """Scale the terms of the losses until `hooks` is closed. Collective."""
        if self._scaler.declaration == "per_rank":
            return
        if any(loss.numel() != 1 for loss in losses):
            if self._scaler.declaration == "mean" or not batch_weights.in_loop:
                return
            raise ConfigError(
                "backward is called on a tensor with several elements, which does not show "
                "whether the loss is a mean or a sum",
                where="use_all_ranks",
                remedy='call it on a scalar, such as losses.sum(); or pass loss="mean" if the '
                "given gradient is that of a mean over this rank's samples",
                agreed=True,
            )
        samples = batch_weights.local_samples
        terms = [term for loss in losses for term in find_terms(loss.grad_fn, samples)]
        reader = TermReader(terms, samples, dist.size(), batch_weights.calls)
        summary = LossSummary(samples, batch_weights.weight, tuple(map(reader.summarize, terms)))
        if samples and (noise := _noise.list_drawn(samples)):
            summary = summary._replace(noise=noise, is_noise_late=self._batches >= _NOISE_BATCHES)
        self._has_pass = True
        self._passes += 1
        is_mean = all(term.reduction == "mean" for term in terms)
        # A batch of equal samples makes a term look like a penalty. For a plain mean, that is moot.
        if self._penalties and is_check_due(self._passes) and (self._differed or not is_mean):
            self._penalties.clear()
            self._repeated = None
        if self._probes_again:
            self._local_terms.clear()
            self._repeated = None
        scales = self._agree(summary, partial(_probe_terms, terms, summary, losses[0]))
        batch_weights.is_counted = all(term.reduction != "custom" for term in terms)
        by_node = {}
        for position, scale in scales.items():
            products = terms[position].path.products  # their other side needs the factor too
            by_node[products[0][0] if products else terms[position].node] = scale
        for node, scale in by_node.items():
            hooks.callback(node.register_prehook(partial(_scale_gradient, scale)).remove)
            if not scale.any():  # a mean of nothing may have the gradient NaN
                hooks.callback(node.register_hook(_zero_gradients).remove)

    def _agree(
        self, summary: LossSummary, probe: Callable[[], list[TermProbe]]
    ) -> dict[int, Scale]:
        """Return the factors other than 1 of this rank's terms, by position. Collective."""
        repeated = self._repeated if self._repeated and self._repeated[0] == summary else None
        digest = repeated[1] if repeated else hash_place(_CALL if self._differed else repr(summary))
        is_together = negotiator_of(world()).try_barrier(_CALL, digest)
        request = None if is_together else CallRequest(_CALL, allows_join=True, remedy=_REMEDY)
        if request is not None and synchronize_ranks(world(), request):
            return {}  # some ranks have called `join`, so there is no global batch
        losses = [summary] * dist.size()
        if self._differed or not is_together:
            losses = objects.allgather(world().group().comm, summary, LossSummary)
        elif repeated is not None:
            batch_weights.are_ranks_present = True
            return repeated[2]
        is_plain = is_together and not self._differed
        self._repeated = None
        self._differed = len(set(losses)) > 1
        scales = self._scale(losses, probe)
        if is_plain:
            self._repeated = summary, digest, scales
        batch_weights.are_ranks_present = True
        return scales

    def _scale(
        self, losses: list[LossSummary], probe: Callable[[], list[TermProbe]]
    ) -> dict[int, Scale]:
        is_late = any(loss.is_noise_late for loss in losses)
        _noise.report_equal([item for loss in losses for item in loss.noise], stops=not is_late)
        structures = [hash(tuple(term.signature for term in loss.terms)) for loss in losses]
        terms = [
            RankTerm(rank, position, term)
            for rank, loss in enumerate(losses)
            for position, term in enumerate(loss.terms)
        ]

        def is_penalty(term: RankTerm) -> bool:
            summary = term.summary
            return (structures[term.rank], summary.signature, summary.shape) in self._penalties

        others = [term for term in terms if not is_penalty(term)]
        if any((structures[t.rank], t.summary.signature) not in self._local_terms for t in others):
            probes = objects.allgather(world().group().comm, probe(), list[TermProbe])
            last_sample = max(loss.samples for loss in losses) - 1
            self._examine(terms, probes, structures, max(last_sample, 1))
        local = [term for term in terms if losses[term.rank].weight and not is_penalty(term)]
        scales: list[dict[int, Scale]] = [{} for _ in losses]
        for group in match_terms(losses, local, self._scaler):
            by_rank = self._scaler.scale(losses, group)
            for term in group:
                scales[term.rank][term.position] = by_rank[term.rank]
        for loss, by_position in zip(losses, scales, strict=True):
            _check_products(loss, by_position)
        has_penalty = any(map(is_penalty, terms))
        batch_weights.loss_scale = _scale_value(losses, scales, has_penalty=has_penalty)
        return {key: s for key, s in scales[dist.rank()].items() if abs(s - 1).max() > 1e-14}

    def _examine(
        self,
        terms: list[RankTerm],
        probes: list[list[TermProbe]],
        structures: list[int],
        last_sample: int,
    ) -> None:
        """Record which terms are penalties, and raise if another one couples samples."""
        if self._is_synchronized and any(probe.has_local_norm for each in probes for probe in each):
            raise ConfigError(
                "a batch norm uses the statistics of one rank, because it is called in a way that "
                "cannot be synchronized",
                where="use_all_ranks",
                remedy="call it as a layer or as torch.nn.functional.batch_norm, within the "
                "module; or pass synchronized=False to use_all_ranks",
                agreed=True,
            )
        prints = [{probe.fingerprint for probe in of_rank} for of_rank in probes]
        by_key: dict[tuple[str, int], list[TermProbe]] = {}
        seen: dict[tuple[int, str], int] = {}
        local = set()
        for rank, position, term in terms:
            probe = probes[rank][position]
            is_common = all(probe.fingerprint in other for other in prints)
            if is_common and not probe.fingerprint.has_samples:
                self._penalties.add((structures[rank], term.signature, term.shape))
                continue
            local.add((structures[rank], term.signature))
            index = seen[rank, term.key] = seen.get((rank, term.key), -1) + 1
            by_key.setdefault((term.key, index), []).append(probe)
        if any(map(is_coupled, by_key.values())):
            raise coupling_error("the loss of one sample depends on other samples")
        # In a loop over the samples, each term may have its own sample's constants.
        whole = [each for (key, _), each in by_key.items() if (key, last_sample) not in by_key]
        if any(map(has_batch_statistic, whole)):
            raise coupling_error("it uses a statistic of the batch, such as a maximum or a count")
        self._probes += 1
        has_constants = any(probe.constants for each in whole for probe in each)
        self._probes_again = has_constants and self._probes < _STATISTIC_PASSES
        self._local_terms |= local


def _probe_terms(terms: list[LossTerm], summary: LossSummary, loss: Tensor) -> list[TermProbe]:
    for term, summarized in zip(terms, summary.terms, strict=True):
        if summarized.kind == "sum":  # none of its factors is a count
            term.inner_factors.clear()
    leaves = private.tree_leaves(batch_weights.batch)
    tensors = [leaf for leaf in leaves if type(leaf) is Tensor and leaf.layout == torch.strided]
    addresses = {tensor.untyped_storage().data_ptr() for tensor in tensors}
    probes = [probe_term(term, summary.samples, addresses, loss) for term in terms]
    is_local = has_local_norm([term.node for term in terms])
    return [probe._replace(has_local_norm=is_local) for probe in probes]


def _check_products(loss: LossSummary, scales: dict[int, Scale]) -> None:
    """Raise unless each product with a learned factor can be scaled as a whole."""
    sides = {side for position in scales for side in loss.terms[position].sides}
    if any(side ^ 1 in sides for side in sides):
        raise coupling_error("it multiplies two values of several samples")
    by_product: dict[int, Scale] = {}
    for position, scale in scales.items():
        for side in loss.terms[position].sides[:1]:
            if not np.allclose(by_product.setdefault(side, scale), scale):
                raise coupling_error("one learned factor multiplies terms with different counts")


def _scale_value(
    losses: Sequence[LossSummary], scales: list[dict[int, Scale]], *, has_penalty: bool
) -> float | None:
    """Return the one factor of this rank's whole loss, or None if some rank has none."""
    factors = []
    for by_position in scales:
        values = [value for scale in by_position.values() for value in scale.tolist()] or [1.0]
        if max(values) - min(values) > 1e-12:
            return None
        factors.append(values[0])
    total = sum(factor * loss.weight for factor, loss in zip(factors, losses, strict=True))
    return None if has_penalty and abs(total - len(losses)) > 1e-9 else factors[dist.rank()]


def _scale_gradient(
    scale: Scale, gradients: tuple[Tensor | None, ...]
) -> tuple[Tensor | None, ...]:
    if len(scale) == 1:
        return tuple(None if each is None else each * scale.item() for each in gradients)
    (gradient,) = gradients
    assert gradient is not None, "a partial reduction has one result"
    factors = gradient.new_tensor(scale).view(gradient.shape)
    return (torch.where(factors == 0, 0, gradient * factors),)


def _zero_gradients(gradients: tuple[Tensor | None, ...], _: object) -> tuple[Tensor | None, ...]:
    return tuple(None if gradient is None else torch.zeros_like(gradient) for gradient in gradients)


def _is_shared(tensor: object) -> bool:
    """Return whether `use_all_ranks` averages the gradient of a tensor."""
    return getattr(owner_of(tensor), "world", None) is world()


def _reaches_shared(roots: list[Node]) -> bool:
    """Return whether a backward pass would average gradients. It usually stops at the last bias."""
    seen = set(roots)
    for node in roots:
        for earlier, _ in node.next_functions:
            if earlier is None or earlier in seen:
                continue
            name = earlier.name()
            if name.endswith("AccumulateGrad") and _is_shared(earlier.variable):
                return True
            if name == "CheckpointFunctionBackward" and batch_weights.in_loop:
                return True  # a reentrant checkpoint hides its parameters
            seen.add(earlier)
            roots.append(earlier)
    return False


def _find_losses(tensors: object, inputs: object) -> list[Tensor]:
    """Return the roots of a backward pass if all ranks take part; else []."""
    roots = list(tensors) if isinstance(tensors, (list, tuple)) else [tensors]
    nodes = [root.grad_fn for root in roots if isinstance(root, Tensor)]
    if not nodes or len(nodes) < len(roots) or None in nodes:
        return []
    if inputs is not None and not any(map(_is_shared, private.tree_leaves(inputs))):
        return []
    return roots if _reaches_shared(nodes) else []


@cache
def _wrap_backward() -> None:
    original = BACKWARD.current()

    @wraps(original)
    def backward(tensors: Any, *args: Any, **options: Any) -> None:
        review = LossReview.current
        is_outermost = private.graph_task_id() == -1
        if review is None or not (is_outermost and dist.is_initialized() and dist.size() > 1):
            original(tensors, *args, **options)
            return
        with ExitStack() as hooks:
            if losses := _find_losses(tensors, options.get("inputs")):
                review.prepare(losses, hooks)
            for parameter in find_hooked_parameters():
                hooks.enter_context(run_hooks_afterwards(parameter))
            try:
                original(tensors, *args, **options)
            finally:
                batch_weights.are_ranks_present = False

    BACKWARD.replace_permanently(untraced(backward))
