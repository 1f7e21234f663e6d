"""Examines the terms of a loss once: whether they depend on samples, and whether they couple them.

A term is a penalty if all that autograd has saved for it is equal on all ranks. To find coupling,
single elements of a term are differentiated with respect to the outputs of the last layers. In a
mean or sum over samples, each element reaches only the outputs of one sample.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Container, Iterable, Iterator
from itertools import islice, product
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import GradientEdge, Node

from mpidl.adapter.binding.gradients import walk_graph
from mpidl.base.patches import private
from mpidl.distributed.arrays import TensorBuffer
from mpidl.sync.consistency import tensor_checksum
from mpidl.torch.losses.terms import LossTerm, inputs_of, operation_of

_COLLECTIVES = ("_Differentiable", "_GatherBatch")  # their results are equal on all ranks
_VIEWS = ("T", "Transpose", "Permute", "View", "ToCopy", "Expand", "Unsqueeze")
_COMPARED_NODES = 64  # below a term
_PROBES = 6  # elements of a term; some may have no gradient
_CONSTANTS = ("self", "other", "weight", "pos_weight", "min", "max")  # names of saved arguments


class Fingerprint(NamedTuple):
    """A checksum of the tensors that autograd has saved for a part of its graph.

    Attributes:
        has_samples: Whether that part depends on the batch, whatever the other ranks have.
    """

    checksum: int
    has_samples: bool


class OutputProbe(NamedTuple):
    """The result of differentiating a term with respect to the output of a last layer.

    Attributes:
        has_samples_first: Whether the output has one row for each sample.
        is_spread: Whether one element of the term depends on several samples.
    """

    fingerprint: Fingerprint
    has_samples_first: bool
    is_spread: bool


class TermProbe(NamedTuple):
    """One rank's findings on a term.

    Attributes:
        pairs: For each matrix that may hold all pairs of samples, by its place in the graph, a
            checksum of its size and its targets. These have no gradient that would show coupling.
        constants: For each tensor without a gradient that applies to all samples alike, by its
            place in the graph, a checksum. It differs between the ranks for a batch statistic.
        has_local_norm: Whether the loss has a batch norm with the statistics of this rank.
    """

    fingerprint: Fingerprint
    outputs: list[OutputProbe]
    pairs: dict[int, int]
    constants: dict[str, int]
    has_local_norm: bool = False


def _is_local(fingerprints: Iterable[Fingerprint]) -> bool:
    """Return whether a part of the graph depends on a rank's samples, given all ranks' views."""
    distinct = set(fingerprints)
    return len(distinct) > 1 or any(fingerprint.has_samples for fingerprint in distinct)


def is_coupled(probes: list[TermProbe]) -> bool:
    """Return whether a term couples samples, given the probes of the ranks."""
    for place in set(probes[0].pairs).intersection(*(probe.pairs for probe in probes)):
        if len({probe.pairs[place] for probe in probes}) > 1:
            return True
    # An output that all ranks share, such as a grid's embedding, has no samples to couple.
    by_output = zip(*(probe.outputs for probe in probes), strict=False)
    local = [views for views in by_output if _is_local(view.fingerprint for view in views)]
    if any(view.is_spread and view.has_samples_first for views in local for view in views):
        return True
    return bool(local) and all(any(view.is_spread for view in views) for views in local)


def has_batch_statistic(probes: list[TermProbe]) -> bool:
    """Return whether a constant of a term differs between the ranks."""
    constants = {item for probe in probes for item in probe.constants.items()}
    return len(constants) > len(dict(constants))


def probe_term(term: LossTerm, samples: int, batch: Container[int], like: Tensor) -> TermProbe:
    """Examine a term without changing any gradient.

    Args:
        samples: This rank's part of the batch; 0 if that is not known.
        batch: The addresses of the batch's tensors.
        like: The loss, for its dtype and device.
    """
    fingerprint = _take_fingerprint(term.node, batch)
    if term.reduction not in ("mean", "sum") or not samples:
        return TermProbe(fingerprint, [], {}, {})
    nodes, edges = _split_at_last_layers(term.node)
    spread = _find_spread(term.node, edges, samples, like) if samples > 1 else set()
    outputs = [
        OutputProbe(
            _take_fingerprint(edge.node, batch),
            private.output_shape(edge.node, edge.output_nr)[0] == samples,
            index in spread,
        )
        for index, edge in enumerate(edges)
    ]
    constants = _hash_constants(term, nodes, samples)
    return TermProbe(fingerprint, outputs, _hash_pairs(nodes, samples), constants)


def has_local_norm(roots: list[Node]) -> bool:
    """Return whether a graph has PyTorch's own batch norm in training mode."""
    # Instance norm and weight standardization use that operation on a batch of one.
    return any(
        private.saved_argument(node, "training") and private.output_shape(node, 0)[:1] > (1,)
        for node in walk_graph(roots)
        if "BatchNorm" in node.name()
    )


def _walk_local(start: Node) -> Iterator[Node]:
    """Yield a node and those below it, the nearest first, down to the results of collectives."""
    queue, seen = [start], {start}
    for node in queue:
        if operation_of(node) not in _COLLECTIVES:
            yield node
            queue += [earlier for earlier in inputs_of(node) if earlier not in seen]
            seen.update(inputs_of(node))


def _take_fingerprint(start: Node, batch: Container[int]) -> Fingerprint:
    checksums = []
    for node in islice(_walk_local(start), _COMPARED_NODES):
        # Checkpointing hides what it has saved. It is used for activations, not for penalties.
        if private.has_saved_hooks(node):
            return Fingerprint(0, has_samples=True)
        for tensor in private.saved_tensors(node):
            if type(tensor) is Tensor and tensor.layout == torch.strided and tensor.numel():
                if tensor.untyped_storage().data_ptr() in batch:
                    return Fingerprint(0, has_samples=True)
                checksums.append(_checksum(tensor))
    return Fingerprint(zlib.crc32(repr(checksums).encode()), has_samples=False)


def _checksum(tensor: Tensor) -> int:
    return tensor_checksum(TensorBuffer(tensor.detach().resolve_conj().cpu().contiguous()).array)


def _is_weight(node: Node) -> bool:
    while operation_of(node) in _VIEWS:
        node = inputs_of(node)[0]
    tensor = getattr(node, "variable", None)
    return isinstance(tensor, torch.nn.Parameter) and tensor.numel() > 1


def _is_layer(node: Node) -> bool:
    """Return whether a node has weights, or its backward pass may communicate or have effects."""
    if isinstance(node, BackwardCFunction) or "BatchNorm" in node.name():
        return True
    return private.has_saved_hooks(node) or any(map(_is_weight, inputs_of(node)))


def _split_at_last_layers(term: Node) -> tuple[list[Node], list[GradientEdge]]:
    """Return the nodes between a term and the last layers, and the outputs of these layers."""
    nodes, edges = [term], {}
    seen = {term}
    for node in nodes:
        for earlier, number in node.next_functions:
            if earlier is not None and _is_layer(earlier):
                edges[earlier, number] = GradientEdge(earlier, number)
            elif earlier is not None and earlier not in seen:
                seen.add(earlier)
                nodes.append(earlier)
    # The way to an earlier layer would lead through a later one.
    hidden = set(walk_graph(earlier for layer, _ in edges for earlier in inputs_of(layer)))
    return nodes, [
        edge
        for (layer, number), edge in edges.items()
        if layer not in hidden and private.output_shape(layer, number)
        if operation_of(layer) not in _COLLECTIVES
    ]


def _find_spread(term: Node, edges: list[GradientEdge], samples: int, like: Tensor) -> set[int]:
    """Return the indices of the outputs of which one element of a term uses several samples."""
    spread = set()
    draw = random.Random(0)
    operands = [edge for edge in term.next_functions if edge[0] is not None] if edges else []
    for operand in operands * _PROBES:
        seed = like.new_zeros(private.output_shape(*operand))
        if not seed.numel():
            continue
        seed.view(-1)[draw.randrange(seed.numel())] = 1
        try:
            gradients = torch.autograd.grad(
                [GradientEdge(*operand)], edges, [seed], retain_graph=True, allow_unused=True
            )
        except (RuntimeError, AttributeError):  # before PyTorch 2.5, a pass cannot start at an edge
            break
        spread |= {index for index, g in enumerate(gradients) if _has_several_samples(g, samples)}
    return spread


def _has_several_samples(gradient: Tensor | None, samples: int) -> bool:
    """Return whether a gradient reaches several samples, on whichever axis they may be."""
    if gradient is None or gradient.layout != torch.strided or len(gradient) % samples:
        return False
    reached = gradient.nan_to_num(0, 0, 0) != 0

    def count(axis: int) -> int:
        return int(reached.movedim(axis, 0).reshape(reached.shape[axis], -1).any(1).sum())

    is_first = len(gradient) == samples
    if gradient.shape[1:2] == (samples,) and (gradient.dim() > 2 or not is_first) and count(1) < 2:
        return False
    # Otherwise a sample has several rows, such as its tokens.
    return count(0) > 1 if is_first else count(0) == len(gradient)


def _hash_constants(term: LossTerm, nodes: list[Node], samples: int) -> dict[str, int]:
    """Return the checksums of the scalars and vectors that are broadcast over the samples."""
    checksums = {}
    for (place, node), name in product(enumerate(nodes), _CONSTANTS):
        shape = private.output_shape(node, 0) if place else term.shape
        if not shape or (shape[0] % samples and samples not in shape[:2]):
            continue
        value = private.saved_argument(node, name)
        if type(value) is not Tensor or value.requires_grad or value.layout != torch.strided:
            continue
        if value.squeeze().dim() > 1 or {shape[0], samples} & set(value.shape):
            continue
        # A Python number that multiplies is rarely a statistic, and often the weight of mixup.
        if private.is_python_number(value) and operation_of(node) != "Div":
            continue
        if node not in term.inner_factors:
            checksums[f"{place} {node.name()} {name} {value.numel()}"] = _checksum(value)
    return checksums


def _hash_pairs(nodes: list[Node], samples: int) -> dict[int, int]:
    checksums = {}
    for place, node in enumerate(nodes):
        if private.output_shape(node, 0)[:2] == (samples, samples):
            checksums[place] = samples
            if operation_of(node) == "Mm" and node.next_functions[1][0] is None:
                checksums[place] += _checksum(private.saved_argument(node, "mat2"))
    return checksums
