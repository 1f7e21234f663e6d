"""The exporter for the suffix .c."""

from __future__ import annotations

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
from mpidl.inference.chain.description import DenseChain, check_chain_task, describe_chain
from mpidl.inference.chain.graph import (
    MAX_PARAMETERS,
    DenseGraph,
    Matmul,
    NotDenseError,
    RowSoftmax,
)
from mpidl.inference.chain.layers import build_graph
from mpidl.inference.custom.refusal import custom_step_error
from mpidl.inference.export.c.names import choose_prefix
from mpidl.inference.export.c.source import C_TYPES, write_sources
from mpidl.inference.export.c.verify import verify_source
from mpidl.inference.export.formats import AUTO, Exporter
from mpidl.inference.export.ranges import read_training_range
from mpidl.inference.predict import Predictor
from mpidl.models.weights.module import find_module_source, refresh_module
from mpidl.nn.frozen import TORCH
from mpidl.storage import choose_protection
from mpidl.storage.contents import write_stream
from mpidl.task import InputSpec


class CSource(Exporter):
    """Exports a dense network as NAME.c, NAME.h and NAME_mod.f90."""

    @property
    def companions(self) -> list[Path]:
        # NAME.f90 would compile to the same NAME.o as NAME.c.
        return [self.path.with_suffix(".h"), self.path.with_name(f"{self.path.stem}_mod.f90")]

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
        try:
            chain = _describe(predictor, dtype)
            sources = write_sources(chain, predictor.spec, prefix, dtype, predictor.digest, known)
        except NotDenseError as error:
            raise ConfigError(
                f"for a C file, the model must be a small network of dense layers, but {error}",
                file=predictor.path,
                remedy=f"export it to ONNX, by naming the file {self.path.with_suffix('.onnx')}",
            ) from None
        compiler = verify_source(sources.c, prefix, dtype, predictor, self.samples)
        _write_together([self.path, *self.companions], sources)
        if known.is_sampled or not known.fields:
            logger.notice(f"the training range {known.note}")
        names = " and ".join(path.name for path in self.companions)
        status = f"verified with {compiler}" if compiler else "not verified"
        return f"{prefix}_predict and {prefix}_jacobian, declared in {names}, {status}"


def _write_together(paths: Sequence[Path], texts: Iterable[str]) -> None:
    """Replace the files so that no failure leaves files of two models, which would still link."""
    protection = choose_protection()
    try:
        for path, text in zip(paths, texts, strict=True):
            with writing(path):
                partial = prepare_partial(path)
                write_stream(partial, [text.encode()], protection.create_key())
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


def _describe(predictor: Predictor, dtype: str) -> DenseChain:
    model = predictor.model
    units = UnitConverter(predictor.task, model)
    check_chain_task(units)
    count = sum(
        slot.spec.size for slot in (model.parameters.slots | model.parameters.state_slots).values()
    )
    if count > MAX_PARAMETERS:
        raise NotDenseError(f"it has {count:,} parameters (limit: {MAX_PARAMETERS:,})")
    if model.layers[0].kind == TORCH:
        from mpidl.inference.export.c.module import record_module

        if (source := find_module_source(model)) is None:
            raise NotDenseError("it mixes a PyTorch module with other layers")
        shape = model.input_shape
        graph = record_module(
            refresh_module(model), source.arguments, shape, model.parameters.dtype
        )
    else:
        graph = build_graph(model)
    _select_outputs(graph, units.spec)
    return describe_chain(units, graph, dtype)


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
