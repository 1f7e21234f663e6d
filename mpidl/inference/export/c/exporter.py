"""The exporter for the suffix .c."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from mpidl.assembly.units import UnitConverter
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.base.files import partial_path, prepare_partial, publish, sync, writing
from mpidl.base.files.permissions import keep_permissions
from mpidl.base.log import logger
from mpidl.errors import ConfigError
from mpidl.inference.chain.description import check_chain_task, describe_chain
from mpidl.inference.chain.graph import (
    MAX_PARAMETERS,
    DenseGraph,
    Matmul,
    NotDenseError,
    RowSoftmax,
)
from mpidl.inference.chain.layers import build_graph
from mpidl.inference.custom.refusal import custom_step_error
from mpidl.inference.export.c.convolution import HAS_CONVOLUTION
from mpidl.inference.export.c.fields import describe_point, find_grid, name_channels
from mpidl.inference.export.c.local import PointGraph
from mpidl.inference.export.c.names import choose_prefix, name_outputs, quote_for_comment
from mpidl.inference.export.c.source import C_TYPES, ExportedModel, write_sources
from mpidl.inference.export.c.verify import verify_source
from mpidl.inference.export.formats import AUTO, Exporter
from mpidl.inference.export.grid import resize_grid
from mpidl.inference.export.ranges import UNKNOWN_RANGE, TrainingRange, read_training_range
from mpidl.inference.predict import Predictor
from mpidl.nn import Model
from mpidl.nn.frozen import TORCH
from mpidl.nn.specs import Shape
from mpidl.storage import choose_protection
from mpidl.storage.contents import write_stream
from mpidl.task import InputSpec, Task
from mpidl.task.columns import name_elements
from mpidl.task.rollout import Rollout

MAX_VERIFIED_POINTS = 1 << 16  # a local model is verified on a part of a larger grid
DENSE = "a small network of dense layers"
LOCAL = "a local network of convolutions"


class CSource(Exporter):
    """Exports a dense network or a local model as NAME.c, NAME.h and NAME_mod.f90."""

    _is_loadable = False

    @property
    def companions(self) -> list[Path]:
        # NAME.f90 would compile to the same NAME.o as NAME.c.
        paths = [self.path.with_suffix(".h"), self.path.with_name(f"{self.path.stem}_mod.f90")]
        return [*paths, self.path.with_suffix(".weights")] if self._is_loadable else paths

    def make_loadable(self) -> None:
        self._is_loadable = True

    def check(self) -> None:
        super().check()
        self._reject_tensor_names()
        if self.input_dtype not in (AUTO, *C_TYPES):
            what = f"the arrays of a C file must be float32 or float64, got {self.input_dtype}"
            raise ConfigError(what, option="--input-dtype", remedy="omit the option")

    def write(self, predictor: Predictor) -> str:
        if predictor.is_custom:
            raise custom_step_error("export", predictor.loaded, self.path)
        if predictor.meta.quantized is not None:
            what = "a quantized model cannot be exported to C or ONNX"
            raise ConfigError(what, file=predictor.path, remedy="export the original run")
        dtype = "float64" if self.input_dtype == AUTO else self.input_dtype
        prefix = choose_prefix(self.path.stem)
        known = read_training_range(predictor)
        kind = DENSE
        try:
            try:
                model = _describe_dense(predictor, dtype, known)
            except NotDenseError as error:
                if str(error) != HAS_CONVOLUTION and not _has_kernels(predictor):
                    raise
                kind = LOCAL
                known = UNKNOWN_RANGE if known.fields else known
                model = self._describe_local(predictor, dtype, known)
            sources = write_sources(model, prefix, dtype, predictor.digest, self._is_loadable)
        except NotDenseError as error:
            raise self._refuse(predictor, kind, error) from None
        compiler = verify_source(sources.c, prefix, dtype, predictor, self.samples, model.chain)
        contents = [text.encode() for text in (sources.c, sources.header, sources.fortran)]
        _write_together([self.path, *self.companions], filter(None, [*contents, sources.weights]))
        if known.is_sampled or not known.fields:
            logger.notice(f"the training range {known.note}")
        header, module, *weights = (path.name for path in self.companions)
        calls = _name_calls(prefix, model.chain.graph)
        if weights:
            calls += f"; {prefix}_load for {weights[0]} (architecture {sources.architecture})"
        status = f"verified with {compiler}" if compiler else "not verified"
        return f"{calls}, declared in {header} and {module}, {status}"

    def _refuse(self, predictor: Predictor, kind: str, error: NotDenseError) -> ConfigError:
        remedy = f"export it to ONNX, by naming the file {self.path.with_suffix('.onnx')}"
        if kind == LOCAL and len(predictor.model.output_shape) > 1:
            local = "train a local model, for which 'mpidl init DATA --halo 4' writes the settings"
            remedy = f"{local}; or {remedy}"
        what = f"for a C file, the model must be {kind}, but {error}"
        return ConfigError(what, file=predictor.path, remedy=remedy)

    def _describe_local(
        self, predictor: Predictor, dtype: str, known: TrainingRange
    ) -> ExportedModel:
        _check_size(predictor.model)
        chain = describe_point(predictor.task, predictor.model, dtype)
        grid = find_grid(predictor.task)
        axes = _name_axes(predictor.task, grid)
        assert isinstance(chain.graph, PointGraph)
        # The verification runs on whole samples, without tiles.
        is_large = math.prod(grid) > MAX_VERIFIED_POINTS and not self.samples
        if predictor.spec.tiles or (is_large and not chain.graph.trim.any()):
            side = int(MAX_VERIFIED_POINTS ** (1 / len(grid))) if is_large else max(grid)
            resize_grid(predictor.loaded, [min(count, side) for count in grid])
        inputs, outputs = name_channels(predictor.task, predictor.model, len(chain.graph.outputs))
        outputs = outputs or name_outputs(predictor.spec, chain)
        limits = np.tile([[-np.inf], [np.inf]], len(inputs))
        target_limits = predictor.spec.target.limits or None
        return ExportedModel(chain, inputs, outputs, target_limits, limits, known.describe(), axes)


def _name_calls(prefix: str, graph: DenseGraph) -> str:
    if not isinstance(graph, PointGraph):
        return f"{prefix}_predict and {prefix}_jacobian"
    halo = graph.measure_halo(graph.outputs).max()
    return f"{prefix}_predict_subdomain, with a halo of {halo}, and {prefix}_predict_domain"


def _has_kernels(predictor: Predictor) -> bool:
    """Return whether a model takes fields, and has weights with the axes of a convolution."""
    slots = predictor.model.parameters.slots.values()
    takes_fields = any(len(shape) > 1 for shape in predictor.spec.fields.values())
    return takes_fields and any(len(slot.spec.shape) > 2 for slot in slots)


def _name_axes(task: Task, grid: Shape) -> list[str]:
    """Return a description of each spatial axis, with the name of its dimension if it is known."""
    spec = task.spec
    name, order = spec.gridded_features[0].name, spec.gridded_features[0].order
    if isinstance(task, Rollout):
        variable = task.field_groups[0][0]
        name, order = variable.spec.name, variable.order[1:]
    names = [""] * len(grid)
    if spec.grids and name in spec.grids.layouts:
        axes = spec.grids.layouts[name][0]
        names = [axes[axis].name for axis in order[: len(grid)]]
    pairs = zip(names, grid, strict=True)
    return [f"{quote_for_comment(name) if name else 'an axis'} of {n} points" for name, n in pairs]


def _write_together(paths: Sequence[Path], contents: Iterable[bytes]) -> None:
    """Replace the files so that no failure leaves files of two models, which would still link."""
    protection = choose_protection()
    try:
        for path, content in zip(paths, contents, strict=True):
            with writing(path):
                partial = prepare_partial(path)
                write_stream(partial, [content], protection.create_key())
                sync(partial)
                keep_permissions(path, partial)
        with writing(paths[0]):
            for path in paths[1:]:
                path.unlink(missing_ok=True)
            sync(paths[0].parent)
            for path in paths:
                publish(partial_path(path), path)
    finally:
        for path in paths:
            with suppress(OSError):
                partial_path(path).unlink()


def _check_size(model: Model) -> None:
    slots = model.parameters.slots | model.parameters.state_slots
    if (count := sum(slot.spec.size for slot in slots.values())) > MAX_PARAMETERS:
        raise NotDenseError(f"it has {count:,} parameters (limit: {MAX_PARAMETERS:,})")


def _describe_dense(predictor: Predictor, dtype: str, known: TrainingRange) -> ExportedModel:
    model, spec = predictor.model, predictor.spec
    units = UnitConverter(predictor.task, model)
    check_chain_task(units)
    _check_size(model)
    if model.layers[0].kind == TORCH:
        from mpidl.inference.export.c.module import record_module

        graph = DenseGraph(math.prod(model.input_shape))
        record_module(graph, model, model.input_shape)
    else:
        graph = build_graph(model)
    _select_outputs(graph, spec)
    chain = describe_chain(units, graph, dtype)
    names = name_elements(spec, spec.features), name_outputs(spec, chain)
    target_limits = spec.target.limits or None
    return ExportedModel(chain, *names, target_limits, known.flatten(spec), known.describe())


def _select_outputs(graph: DenseGraph, spec: InputSpec) -> None:
    """Reduce the outputs of a graph to the prediction, which for a classifier is its logits."""
    packed = spec.packed
    link = packed.link if packed else None
    if packed:
        graph.outputs = graph.outputs[packed.locate()]
    gives_probabilities = link == "probability" if link else spec.meaning.returns_probabilities
    if gives_probabilities and (link or spec.task == "multilabel"):
        if (logits := graph.undo(graph.outputs, Nonlinearity("sigmoid"))) is None:
            raise NotDenseError("its probability does not come from a final sigmoid")
        graph.outputs = logits
    elif gives_probabilities and spec.task == "classification":
        raise NotDenseError("it returns probabilities in place of logits")
    elif spec.task == "classification" and not link:
        # The softmax that follows ignores a shift of all classes.
        step = graph.find_source(graph.outputs)
        logits = graph.undo(graph.outputs, RowSoftmax(is_log=True))
        if step and logits is not None and len(step.results) == 1:
            graph.outputs = logits
    if link:  # the logits of both classes are (0, z)
        graph.outputs = graph.map_rows(Matmul(np.array([[0.0, 1.0]])), graph.outputs)
