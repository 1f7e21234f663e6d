"""Embedding tables of a PyTorch module: finding them, their gradients, and the rows in use."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Module, functional
from torch.overrides import TorchFunctionMode

from mpidl.adapter.sharded import pager
from mpidl.base.patches import private
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.rows import TableRows, check_ids

EMBEDDINGS = torch.nn.Embedding, torch.nn.EmbeddingBag
_LOOKUPS = functional.embedding, functional.embedding_bag


class TableUse(NamedTuple):
    """How a module uses the weight of an embedding with `sparse=True`.

    Attributes:
        is_tied: A layer that gives it a dense gradient has the same weight.
        is_renormalized: Lookups change it, because of `max_norm`.
        is_copied: It is not a view of the flat buffer, which has another dtype.
        is_compiled: Compiled code may read it, which `RowFetcher` cannot observe.
    """

    is_tied: bool
    is_renormalized: bool
    is_copied: bool
    is_compiled: bool


def find_sparse_embeddings(module: Module, dtype: np.dtype[Any]) -> dict[str, TableUse]:
    """Return the weights of a module's sparse embeddings by name; `dtype` is the flat buffer's."""
    sparse: set[int] = set()
    dense: set[int] = set()
    renormalized: set[int] = set()
    for layer in module.modules():
        for key, tensor in private.parameter_table(layer).items():
            is_table = isinstance(layer, EMBEDDINGS) and layer.sparse and key == "weight"
            (sparse if is_table else dense).add(id(tensor))
            if is_table and layer.max_norm is not None:
                renormalized.add(id(tensor))
    is_compiled = bool(sparse) and any(map(_is_compiled, module.modules()))
    return {
        name: TableUse(
            is_tied=id(tensor) in dense,
            is_renormalized=id(tensor) in renormalized,
            is_copied=tensor.dtype != getattr(torch, dtype.name),
            is_compiled=is_compiled,
        )
        for name, tensor in module.named_parameters()
        if id(tensor) in sparse and tensor.numel() and not tensor.is_complex()
    }


def _is_compiled(layer: Module) -> bool:
    if isinstance(layer, torch.jit.ScriptModule) or private.uncompiled(layer) is not layer:
        return True
    return vars(layer).get(private.COMPILED_CALL_KEY) is not None


def read_gradient_rows(gradient: Tensor, parameters: FlatParameters) -> TableRows:
    """Convert the gradient of a table, which autograd no longer uses."""
    gradient = gradient.detach()
    dtype = getattr(torch, parameters.dtype.name)
    if not gradient.is_sparse or gradient.sparse_dim() != 1:
        return TableRows(None, gradient.to_dense().to(dtype).contiguous().numpy())
    ids = private.sparse_indices(gradient).numpy()[0]
    values = private.sparse_values(gradient).to(dtype).numpy()
    check_ids(ids, len(gradient))  # a custom autograd function may return any ids
    if not parameters.tables.coalesces:  # copies: both may be views of the batch's buffers
        return TableRows(ids.copy(), values.copy())
    return TableRows.coalesce(ids, values, parameters.ops)


def to_gradient_tensor(rows: TableRows, table: Tensor) -> Tensor:
    """Return a gradient as a tensor for `table.grad`, which may share its memory."""
    values = torch.from_numpy(rows.values).to(table.dtype)
    if rows.ids is None:
        return values
    ids = torch.from_numpy(rows.ids)[None]
    return torch.sparse_coo_tensor(
        ids, values, table.shape, check_invariants=False, is_coalesced=True
    )


def accepts_sparse(optimizer: object, table: Tensor) -> bool:
    """Return whether a module's own optimizer is known to update only the rows of a gradient."""
    if isinstance(optimizer, torch.optim.SparseAdam):
        return True
    if type(optimizer) not in (torch.optim.SGD, torch.optim.Adagrad):
        return False
    assert isinstance(optimizer, torch.optim.Optimizer)
    groups = [g for g in optimizer.param_groups if any(p is table for p in g["params"])]
    return not any(g.get(key) for g in groups for key in ("momentum", "weight_decay", "fused"))


class RowFetcher(TorchFunctionMode):  # type: ignore[misc]
    """Fetches the rows of a table just before a lookup, and all rows before any other use.

    Args:
        tables: The parameters by name. Their memory must not move while this object is in use.
        fetch: See `SparseTables.fetch`.
    """

    def __init__(
        self, tables: Mapping[str, Tensor], fetch: Callable[[str, NDArray[Any] | None], None]
    ) -> None:
        super().__init__()
        self._fetch = fetch
        self._names = {id(tensor): name for name, tensor in tables.items()}
        # Views of a table have its storage, so one that the module has kept is recognized too.
        self._storages = {private.storage_id(tensor): name for name, tensor in tables.items()}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in _LOOKUPS and id(args[1]) in self._names and _is_readable(args[0]):
            self._fetch(self._names[id(args[1])], args[0].numpy())
        elif names := self._find((*args, *kwargs.values())):
            name = pager.function_name(func)
            if pager.reads_values(name) and not name.startswith("new_"):
                for table in names:
                    self._fetch(table, None)
        return func(*args, **kwargs)

    def _find(self, values: Iterable[object]) -> list[str]:
        """Return the names of the tables among the arguments of an operation."""
        names = []
        for value in values:
            if isinstance(value, list | tuple):
                names += self._find(value)
            elif _is_readable(value) and (name := self._storages.get(private.storage_id(value))):
                names.append(name)
        return names


def _is_readable(value: object) -> bool:
    """Return whether a value is a tensor with plain memory, unlike those inside `vmap`."""
    if not isinstance(value, Tensor) or value.is_nested:
        return False
    return bool(private.has_storage(value))
