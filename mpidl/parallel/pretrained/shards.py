"""Tensor parallelism for a transformers decoder, by the model's own plan (`tp_plan`).

transformers applies such a plan with a device mesh over the whole job, and sums in an order that
depends on a token's row. Here the plan is applied within one group of ranks, and CPUs sum in rank
order, so that a text does not depend on its batch.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module, Parameter

from mpidl.adapter.memory import release_mapped_pages
from mpidl.base.accelerator.array import TensorArray
from mpidl.collectives import Group, all_gather, all_reduce
from mpidl.collectives.schedule import block_range
from mpidl.errors import ConfigError
from mpidl.parallel.pretrained.stages import find_decoder


class _Style(NamedTuple):
    """How a module or a parameter is sharded.

    Attributes:
        axis: The axis of the weight that is sharded; None for none.
        packed: The number of matrices that are concatenated along that axis.
        splits_input: Whether the module gets all features, of which it needs its own.
        output: What to do with the output: "gather" it, "sum" it, or nothing.
    """

    axis: int | None = None
    packed: int = 1
    splits_input: bool = False
    output: str = ""


_VOCABULARY = _Style(-2, output="sum")
_STYLES = {
    "colwise": _Style(-2),
    "colwise_gather_output": _Style(-2, output="gather"),
    "colwise_rep": _Style(-2, output="gather"),
    "packed_colwise": _Style(-2, packed=2),
    "rowwise": _Style(-1, output="sum"),
    "rowwise_split_input": _Style(-1, splits_input=True, output="sum"),
    "rowwise_rep": _Style(-1, splits_input=True, output="sum"),
    "moe_tp_experts": _Style(output="sum"),
    "all_reduce": _Style(output="sum"),
    # These only concern gradients, or mark what stays whole.
    "replicated_with_grad_allreduce": _Style(),
    "mla_kv_a_proj": _Style(),
    "replicate": _Style(),
}


@contextmanager
def replaced_data(parameter: Parameter, data: Tensor) -> Iterator[None]:
    """Give a parameter other values, of any shape and dtype, in a `with` block."""
    original = parameter.data
    parameter.data = data
    try:
        yield
    finally:
        parameter.data = original


class TensorShards:
    """This rank's slices of the matrices of a model, and the collectives between them.

    Args:
        advise: Returns the remedy for a model that cannot be sharded.
    """

    def __init__(self, group: Group, advise: Callable[[Module], str]) -> None:
        self.remedy = ""
        self._advise = advise
        self._is_whole = False  # whether the collectives are suspended
        self._group = group
        self._modules: dict[Module, _Style] = {}
        self._parameters: dict[tuple[Module, str], _Style] = {}
        self._shapes: dict[tuple[Module, str], torch.Size] = {}

    def plan(self, model: Any) -> None:
        """Choose the slices for a model that has no weights yet.

        Raises:
            ConfigError: The model has no usable plan, or the ranks do not divide its heads.
        """
        self.remedy = self._advise(model)
        rules = self._read_plan(model)
        for name, module in model.named_modules():
            pattern = re.sub(r"\.\d+(?=\.|$)", ".*", name)
            style = rules.get(pattern)
            if style is not None:
                self._modules[module] = style
            for key, parameter in module.named_parameters(recurse=False):
                own_style = rules.get(f"{pattern}.{key}", style)
                if own_style is not None and own_style.axis is not None:
                    self._parameters[module, key] = own_style
                    self._shapes[module, key] = parameter.shape
        embedding = model.get_input_embeddings()
        head = model.get_output_embeddings()
        # A stage may lack either. Tied weights need both to be sharded by vocabulary.
        for module, style in (embedding, _VOCABULARY), (head, _STYLES["colwise_gather_output"]):
            for key, parameter in module.named_parameters(recurse=False):
                self._modules[module] = self._parameters[module, key] = style
                self._shapes[module, key] = parameter.shape

    def _read_plan(self, model: Any) -> dict[str, _Style]:
        size = self._group.size
        config = model.config.get_text_config()
        prefix, decoder = find_decoder(model)
        plan = getattr(decoder.config, "base_model_tp_plan", None) or {}
        unknown = {style for style in plan.values() if not style.startswith("embedding_")}
        unknown -= _STYLES.keys()
        what = ""
        if not plan:
            what = f"{type(model).__name__} has no plan for tensor parallelism"
        elif unknown:
            what = f"the tensor-parallel plan of the model has the unsupported style {min(unknown)}"
        elif getattr(model.config, "quantization_config", None):
            what = "tensor parallelism cannot shard quantized weights"
        if what:
            raise ConfigError(what, option="--parallel", remedy=self.remedy)
        heads = config.num_attention_heads
        key_heads = getattr(config, "num_key_value_heads", None) or heads
        if heads % size or key_heads % size:
            sizes = ", ".join(
                str(n) for n in range(2, heads + 1) if heads % n == key_heads % n == 0
            )
            raise ConfigError(
                f"tensor={size} must divide the {heads} attention heads and the {key_heads} "
                "key-value heads of the model",
                option="--parallel",
                remedy=f"set tensor to one of {sizes}, or {self.remedy}" if sizes else self.remedy,
            )
        return {f"{prefix}.{name}": _STYLES[s] for name, s in plan.items() if s in _STYLES}

    def take_slice(self, module: Module, name: str, parameter: Parameter) -> Parameter | None:
        """Return the slice of a parameter that is being loaded, or None to keep all of it."""
        style = self._parameters.get((module, name))
        # A tied weight arrives a second time, as a slice.
        if style is None or parameter.is_meta or parameter.shape != self._shapes[module, name]:
            return None
        sliced = Parameter(self._slice(parameter.detach(), style), requires_grad=False)
        vars(sliced).update(vars(parameter))  # transformers marks what it has loaded
        release_mapped_pages(parameter)
        return sliced

    def _slice(self, tensor: Tensor, style: _Style) -> Tensor:
        assert style.axis is not None
        if tensor.ndim == 1 and style.axis == -1:  # a bias that is added to a partial sum
            return tensor * (self._group.rank == 0)
        axis = style.axis if tensor.ndim > 1 else 0
        parts = tensor.chunk(style.packed, axis)
        return torch.cat([self._narrow(part, axis) for part in parts], axis)

    def _narrow(self, tensor: Tensor, axis: int) -> Tensor:
        start, stop = block_range(self._group.rank, self._group.size, tensor.shape[axis])
        return tensor.narrow(axis, start, stop - start)

    def connect(self, model: Module) -> None:
        """Shard the LoRA adapters of a loaded model, and add the collectives to its modules."""
        wrappers = {getattr(module, "base_layer", None): module for module in model.modules()}
        copies = [getattr(module, "original_module", None) for module in model.modules()]
        for module, style in self._modules.items():
            outer = wrappers.get(module, module)
            if module in copies or (outer is not module and not self._slice_adapter(outer, style)):
                what = "tensor parallelism supports only plain LoRA adapters on linear layers"
                remedy = f"merge the adapter into its base, or {self.remedy}"
                raise ConfigError(what, option="--parallel", remedy=remedy)
            if style is _VOCABULARY:
                module.padding_idx = None  # it may be outside the slice, and only affects gradients
                module.forward = partial(self._look_up, module, module.forward)
            elif style.splits_input:
                outer.register_forward_pre_hook(self._split_input)
            if style.output == "sum":
                outer.register_forward_hook(self._sum_output)
            elif style.output == "gather":
                outer.register_forward_hook(partial(self._gather_output, module.out_features))

    def _slice_adapter(self, layer: Module, style: _Style) -> bool:
        """Slice one factor of each adapter of a PEFT layer; return False if that is impossible."""
        is_plain = isinstance(layer.base_layer, torch.nn.Linear) and hasattr(layer, "lora_A")
        if not is_plain or getattr(layer, "lora_variant", None) or any(layer.lora_bias.values()):
            return False
        for factor in (layer.lora_B if style.axis == -2 else layer.lora_A).values():
            self._parameters[factor, "weight"] = style
            self._shapes[factor, "weight"] = factor.weight.shape
            factor.weight = Parameter(self._slice(factor.weight.detach(), style), False)
        return True

    def find_blocks(self, model: Module) -> dict[str, Module]:
        """Return the outermost modules within the layers that have sharded children, by name.

        Elsewhere, a sharded module is exact by construction: it sums or gathers its own output.
        """
        sharded = {module for module, _ in self._parameters}
        sharded |= {module for module, style in self._modules.items() if style.output}
        blocks: dict[str, Module] = {}
        outer = "."
        for name, module in model.named_modules():
            if name.startswith(outer) or not re.search(r"\.\d+(\.|$)", name):
                continue
            if any(getattr(child, "base_layer", child) in sharded for child in module.children()):
                blocks[name] = module
                outer = f"{name}."
        return blocks

    @contextmanager
    def gathered(self, block: Module) -> Iterator[None]:
        """Give a module its whole weights and no collectives in a `with` block. Collective."""
        with ExitStack() as stack:
            for module in block.modules():
                for name, parameter in module.named_parameters(recurse=False):
                    if style := self._parameters.get((module, name)):
                        whole = self._join(parameter.data, style, self._shapes[module, name])
                        stack.enter_context(replaced_data(parameter, whole))
            self._is_whole = True
            stack.callback(setattr, self, "_is_whole", False)
            yield

    def _join(self, tensor: Tensor, style: _Style, shape: torch.Size) -> Tensor:
        """Return the tensor of which each rank has a `_slice`."""
        assert style.axis is not None
        if tensor.ndim == 1 and style.axis == -1:
            return self._exchange(tensor)[0]
        whole = tensor.new_empty(shape)
        if tensor.ndim > 2:  # one expert at a time needs less memory
            for index, matrix in enumerate(tensor):
                whole[index] = self._join(matrix, style, shape[1:])
            return whole
        axis = style.axis if tensor.ndim > 1 else 0
        parts = tensor.chunk(style.packed, axis)
        for target, part in zip(whole.chunk(style.packed, axis), parts, strict=True):
            torch.cat(self._gather(part, target.shape[axis], axis), axis, out=target)
        return whole

    def _look_up(self, embedding: Module, forward: Any, tokens: Tensor) -> Tensor:
        """Return the embeddings of this rank's tokens, and zeros for the others."""
        start, stop = block_range(self._group.rank, self._group.size, embedding.num_embeddings)
        is_elsewhere = (tokens < start) | (tokens >= stop)
        rows = forward((tokens - start).masked_fill(is_elsewhere, 0))
        return rows.masked_fill(is_elsewhere[..., None], 0)

    def _split_input(self, module: Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        if self._is_whole:
            return inputs
        return (self._narrow(inputs[0], -1), *inputs[1:])

    def _exchange(self, tensor: Tensor) -> Tensor:
        """Return the tensors of all ranks, stacked."""
        stacked = tensor.new_empty(self._group.size, *tensor.shape)
        stacked[self._group.rank] = tensor
        if tensor.numel():
            flat = stacked.view(-1)
            array = flat.view(torch.uint8).numpy() if tensor.is_cpu else TensorArray(flat)
            all_gather(array, comm=self._group, name="activations")
        return stacked

    def _sum_output(self, module: Module, inputs: object, output: Tensor) -> Tensor:
        if self._is_whole:
            return output
        if output.is_cpu:
            return sum(self._exchange(output).float().unbind()).to(output.dtype)
        output = output.contiguous()
        all_reduce(TensorArray(output.view(-1)), comm=self._group, name="activations")
        return output

    def _gather_output(self, width: int, module: Module, inputs: object, output: Tensor) -> Tensor:
        if self._is_whole:
            return output
        return torch.cat(self._gather(output, width, -1), -1)

    def _gather(self, tensor: Tensor, width: int, axis: int) -> list[Tensor]:
        """Return the slices of all ranks, whose sizes along an axis add up to `width`."""
        size = self._group.size
        widths = [int(np.diff(block_range(rank, size, width))[0]) for rank in range(size)]
        if missing := max(widths) - tensor.shape[axis]:
            later_axes = tensor.ndim - 1 - axis % tensor.ndim
            tensor = torch.nn.functional.pad(tensor, [0, 0] * later_axes + [0, missing])
        parts = zip(self._exchange(tensor), widths, strict=True)
        return [part.narrow(axis, 0, count) for part, count in parts]
