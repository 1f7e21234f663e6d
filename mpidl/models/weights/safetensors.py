"""Saving of a model's weights, and loading of weights in any supported format."""

from __future__ import annotations

import base64
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any

import numpy as np
from msgspec import Meta

import mpidl
from mpidl.base.extras import load_extra
from mpidl.base.files import check_folder, write_atomically
from mpidl.base.files.decoding import decode_json, decode_tree
from mpidl.base.files.weight_index import list_shards, read_json_config
from mpidl.base.log import route_messages
from mpidl.base.usercode.python_state import PythonState
from mpidl.errors import (
    UNDECODABLE,
    CheckpointError,
    ConfigError,
    MpidlError,
    errno_of,
    os_remedy,
    strerror,
)
from mpidl.models.weights.formats import (
    Format,
    OwnFormat,
    Shapes,
    Tensor,
    Tensors,
    WeightSource,
    detect_weight_format,
)
from mpidl.models.weights.module import (
    adopt_module_names,
    complete_state_dict,
    find_module_source,
    replace_heads,
)
from mpidl.models.weights.state_dicts import (
    is_pickled,
    list_unwrapped,
    read_state_dict,
    require_pickle_consent,
)
from mpidl.nn import Model
from mpidl.nn.frozen import OF_LOSS
from mpidl.storage import choose_protection, decrypted_path, write_output

SUFFIX = ".safetensors"
MAX_PROBLEMS = 3  # listed in one error
PYTHON_STATE = "python_state"  # key of the metadata
EVAL_PARTS = "eval_parts"  # key of the metadata


def save_weights(
    model: Model, path: Path | str, settings: Mapping[str, Any] = MappingProxyType({})
) -> None:
    """Save all parameters, and state such as running means, under their names in the model.

    The file is replaced atomically.

    Args:
        path: A path that ends in .safetensors.
        settings: The [model] settings of the model. Runs that start from the file use them as
            defaults.

    Raises:
        ConfigError: The path has another suffix.
        CheckpointError: The file cannot be written.
    """
    tensors = collect_weights(model)
    save_tensors(tensors, path, {"format": "mpidl", "model": json.dumps(dict(settings))})


def collect_weights(model: Model) -> Tensors:
    """Return the parameters and the state of a model on the host, by name."""
    flat = model.parameters
    names = [name for name in (*flat.slots, *flat.state_slots) if not flat.is_external(name)]
    tensors = {name: np.asarray(model.ops.to_host(flat.value(name)), order="C") for name in names}
    if flat.external is not None:  # these keep their dtype, which needs no copy
        from mpidl.adapter.tensors import tensor_to_numpy

        tensors |= {name: tensor_to_numpy(value) for name, value in flat.external.values.items()}
    return tensors


def save_tensors(tensors: Tensors, path: Path | str, about: Mapping[str, str]) -> None:
    """Write tensors by name; the file is replaced atomically.

    Args:
        path: A path that ends in .safetensors.
        about: Additional metadata to store in the file.

    Raises:
        ConfigError: The path has another suffix.
        CheckpointError: The file cannot be written.
    """
    check_weights(Path(path))
    library = load_extra("safetensors.numpy", "writing weights")
    metadata = {"release": mpidl.__version__, **about}
    error_type = load_extra("safetensors", "writing weights").SafetensorError
    try:
        if protection := choose_protection():
            write_output(path, library.save(dict(tensors), metadata), protection)
            return
        with write_atomically(path) as partial:
            partial.touch()
            mode = partial.stat().st_mode  # `save_file` would set mode 0600
            library.save_file(dict(tensors), partial, metadata)
            partial.chmod(mode)
    except (OSError, error_type) as error:
        code = errno_of(error)
        what = strerror(code) if code else str(error)
        raise CheckpointError(
            f"the file cannot be written: {what}", file=path, remedy=os_remedy(code)
        ) from error


def check_weights(path: Path) -> None:
    """Check that weights can be written to `path`.

    Raises:
        ConfigError: Its suffix is not .safetensors, or its folder cannot be used.
    """
    if path.suffix != SUFFIX:
        raise ConfigError(
            f"a weights file must end in {SUFFIX}, got {path.suffix!r}",
            file=path,
            remedy=f"choose a name that ends in {SUFFIX}",
        )
    check_folder(path)


@contextmanager
def open_tensors(path: Path | str, framework: str = "numpy") -> Iterator[Any]:
    """Open a safetensors file, decrypting it if necessary.

    Raises:
        CheckpointError: The file cannot be read.
    """
    safetensors = load_extra("safetensors", "reading weights")
    try:
        with decrypted_path(path) as plain, safetensors.safe_open(plain, framework) as file:
            yield file
    except FileNotFoundError as error:
        raise CheckpointError(
            "there is no such file", file=path, remedy="check the path"
        ) from error
    except (OSError, safetensors.SafetensorError) as error:
        raise CheckpointError(
            f"the file cannot be read as safetensors: {error}", file=path, remedy="check the file"
        ) from error


def read_tensors(path: Path | str) -> dict[str, Tensor]:
    """Read all tensors of a safetensors file, or of the shards that an index file names.

    Raises:
        CheckpointError: The file cannot be read.
    """
    tensors: dict[str, Tensor] = {}
    for shard in list_shards(Path(path)):
        with open_tensors(shard) as file:
            names = file.keys()  # the file itself is not iterable
            tensors |= {name: np.asarray(file.get_tensor(name)) for name in names}
    return tensors


def _read_pickled(path: Path | str, allow_pickle: bool, module: object = None) -> dict[str, Tensor]:
    require_pickle_consent(path, allow_pickle=allow_pickle)
    states = [read_state_dict(shard, module) for shard in list_shards(Path(path))]
    from mpidl.adapter.tensors import tensor_to_numpy

    return {name: tensor_to_numpy(state[name].to_dense()) for state in states for name in state}


def _name_for_built_in(names: Collection[str]) -> dict[str, str]:
    """Map names to those of a pretrained format, none of which has the prefix of a wrapper."""
    exact, *unwrapped = list_unwrapped(names)
    return unwrapped[-1] if unwrapped and detect_weight_format(names) is not OwnFormat else exact


def read_settings(path: Path | str, *, allow_pickle: bool = False) -> dict[str, Any]:
    """Return the [model] settings that can be inferred from a weights file.

    Raises:
        CheckpointError: The file cannot be read.
    """
    shapes, about = _describe(path, allow_pickle)
    is_ours = {"release", "model"} <= about.keys()  # a module may have torchvision's names
    return (OwnFormat if is_ours else detect_weight_format(shapes)).model(shapes, about)


def check_model(path: Path | str, *, allow_pickle: bool = False) -> str:
    """Check that the architecture in a file's metadata or config.json is supported.

    Returns:
        A note on what is assumed because the metadata is incomplete, or "".

    Raises:
        CheckpointError: The architecture is not supported, or the file cannot be read.
    """
    return _check_architecture(*_describe(path, allow_pickle), path)


def _check_architecture(names: Collection[str], about: Mapping[str, str], path: Path | str) -> str:
    try:
        assumed = detect_weight_format(names).check(about)
    except CheckpointError as error:
        raise error.replace(file=path) from error
    return assumed and f"{path} does not record its architecture; assuming {assumed}"


def read_preprocessing(path: Path | str) -> dict[str, Any]:
    """Return the metadata "preprocessing" of an export; raise one of `UNDECODABLE` if invalid."""
    if is_pickled(path):
        return {}
    return decode_json(_describe(path)[1].get("preprocessing", "{}"), dict[str, Any])


def read_transform_settings(path: Path | str) -> dict[str, int]:
    """Return the settings of the fitted transforms that exported weights were trained with."""
    with suppress(*UNDECODABLE, KeyError):
        transforms = decode_tree(read_preprocessing(path)["transforms"], dict[str, Any])
        return decode_tree(transforms["settings"], dict[str, Annotated[int, Meta(ge=1, le=256)]])
    return {}


def read_input_statistics(path: Path | str) -> list[float]:
    """Return the means and then the deviations of each input of exported weights, if known."""
    with suppress(*UNDECODABLE, KeyError):
        inputs = decode_tree(read_preprocessing(path)["inputs"], list[dict[str, Any]])
        rows = [field[key] for field in inputs for key in ("mean", "std")]
        return [value for row in decode_tree(rows, list[list[float]]) for value in row]
    return []


def _describe(path: Path | str, allow_pickle: bool = False) -> tuple[Shapes, dict[str, str]]:
    """Return the tensor shapes of a file, and its metadata merged with its config.json."""
    shapes: dict[str, tuple[int, ...]] = {}
    metadata: dict[str, str] = {}
    if is_pickled(path):
        with route_messages(None):  # loading the weights logs the notes
            shapes = {name: each.shape for name, each in _read_pickled(path, allow_pickle).items()}
    else:
        for shard in list_shards(Path(path)):
            with open_tensors(shard) as file:
                names = file.keys()  # the file itself is not iterable
                shapes |= {name: tuple(file.get_slice(name).get_shape()) for name in names}
                metadata |= file.metadata() or {}
    shapes = {new: shapes[name] for name, new in _name_for_built_in(shapes).items()}
    return shapes, _config_beside(Path(path)) | metadata


def _config_beside(path: Path) -> dict[str, str]:
    """Return the Hugging Face settings stored alongside a weights file, as strings."""
    settings = read_json_config(path.with_name("config.json"))
    generation = read_json_config(path.with_name("generation_config.json"))
    if generation.get("eos_token_id") is not None:  # transformers generates with this value
        settings["eos_token_id"] = generation["eos_token_id"]
    return {key: str(value) for key, value in settings.items()}


def load_weights(
    model: Model, path: Path | str, *, new_outputs: bool = False, allow_pickle: bool = False
) -> list[str]:
    """Load the weights of a model from a safetensors file, see `load_tensors`.

    Args:
        allow_pickle: Also accept a file of `torch.save`, with PyTorch's restricted unpickler.
    """
    tensors: Tensors
    if is_pickled(path):
        module = getattr(find_module_source(model), "module", None)
        tensors = _read_pickled(path, allow_pickle, module)
        about = _config_beside(Path(path))
    else:
        tensors = read_tensors(path)
        about = _describe(path)[1]
    if find_module_source(model) is None:  # a module's code defines its architecture
        _check_architecture(tensors, about, path)
        if not any(hasattr(layer, "adopt") for layer in model.layers):
            tensors = {new: tensors[name] for name, new in _name_for_built_in(tensors).items()}
    elif about.get("format") != "mpidl":
        try:
            python_state = base64.b64decode(about.get(PYTHON_STATE, ""), validate=True)
        except ValueError as error:
            what = f"its metadata {PYTHON_STATE!r} is not valid base64"
            raise CheckpointError(what, file=path, remedy="check the file") from error
        tensors = complete_state_dict(model, tensors)
        return load_module_tensors(model, tensors, python_state, path, new_outputs=new_outputs)
    return load_tensors(model, tensors, path, new_outputs=new_outputs)


def save_module_tensors(
    tensors: Tensors, python_state: bytes, path: Path, eval_parts: Sequence[str] = ()
) -> None:
    """Save a module's `state_dict` and its non-tensor state, for `load_weights` to restore."""
    about = {"format": "pt", PYTHON_STATE: base64.b64encode(python_state).decode()}
    if eval_parts:
        about[EVAL_PARTS] = " ".join(eval_parts)
    save_tensors(tensors, path, about)


def read_eval_parts(path: Path) -> tuple[str, ...]:
    """Return the submodules that were in eval mode when `save_module_tensors` wrote a file."""
    with suppress(MpidlError), open_tensors(path) as file:  # loading it reports an error
        return tuple((file.metadata() or {}).get(EVAL_PARTS, "").split())
    return ()


def load_module_tensors(
    model: Model,
    tensors: Tensors,
    python_state: bytes,
    path: Path | str,
    *,
    new_outputs: bool = False,
) -> list[str]:
    """Load tensors like `load_tensors`, but try the PyTorch module's `state_dict` names first."""
    if python_state and isinstance(model.layers[0], PythonState):
        model.layers[0].import_state(python_state)
    tensors, kept = replace_heads(model, tensors) if new_outputs else (tensors, [])
    adopted = _adopt(model, tensors, path)
    return _fill(
        model,
        tensors if adopted is None else adopted,
        OwnFormat,
        path,
        kept,
        new_outputs=new_outputs,
    )


def load_tensors(
    model: Model, tensors: Tensors, path: Path | str, *, new_outputs: bool = False
) -> list[str]:
    """Load a model's weights from tensors in a known format, or from its module's `state_dict`.

    Args:
        model: The model; it is unchanged if an error is raised.
        tensors: Tensors of the file, whose format is detected by their names.
        new_outputs: Keep the model's last layer if the file has a different number of outputs (for
            fine-tuning).

    Returns:
        The names of the parameters that were not loaded.

    Raises:
        CheckpointError: The file cannot be read, or tensors are missing, unknown or of another
            shape.
    """
    flat = model.parameters
    tensors, kept = replace_heads(model, tensors) if new_outputs else (tensors, [])
    if not tensors.keys() <= flat.slots.keys() | flat.state_slots.keys():
        tensors = _adopt(model, tensors, path) or tensors
    has_module = find_module_source(model) is not None
    for layer in () if has_module else model.layers:  # modules among other layers
        tensors = layer.adopt(tensors) if hasattr(layer, "adopt") else tensors
    kind = OwnFormat if has_module else detect_weight_format(tensors)
    return _fill(model, tensors, kind, path, kept, new_outputs=new_outputs)


def _adopt(model: Model, tensors: Tensors, path: Path | str) -> Tensors | None:
    """Rename `state_dict` tensors to the model's names; return None if they have other names."""
    try:
        adopted = adopt_module_names(model, tensors)
    except CheckpointError as error:
        raise error.replace(file=path) from error
    if adopted is None:
        return None
    reject_problems(adopted[1], path)
    return adopted[0]


def reject_problems(problems: list[str], path: Path | str) -> None:
    """Raise `CheckpointError` if there are mismatches between a file and a model."""
    if problems:
        more = len(problems) - MAX_PROBLEMS
        raise CheckpointError(
            "; ".join(problems[:MAX_PROBLEMS]) + (f"; and {more} more" if more > 0 else ""),
            file=path,
            remedy="build the model with the options of the file: the options it had when the "
            "weights were saved",
        )


def _fill(
    model: Model,
    tensors: Tensors,
    kind: type[Format],
    path: Path | str,
    kept: Sequence[str],
    *,
    new_outputs: bool,
) -> list[str]:
    """Assign all parameters but the `kept` ones, and return the names of those not assigned."""
    sources = {n: s for n, s in kind.sources(model, tensors).items() if not n.startswith(OF_LOSS)}
    used = {source.name for source in sources.values()}
    if used.isdisjoint(tensors) and (used or tensors):
        what = "the file has tensors with unknown names, such as "
        what += min(tensors, default="none at all")
        remedy = (
            "choose weights of mpidl, a resnet of torchvision or timm, or a GPT-2, for a model of "
            'that kind; other weights need their module: model.name = "net.py:Net"'
        )
        if (source := find_module_source(model)) is not None:
            what += f", but the module has {min(source.module.state_dict(), default='none')}"
            remedy = "use the module that has saved the file, or rename the keys of the state dict"
        raise CheckpointError(what, file=path, remedy=remedy)
    extra = [name for name in tensors if name not in used and not kind.is_ignored(name, tensors)]
    problems = [f"{name} is missing" for name in sorted(used) if name not in tensors]
    problems += [f"{name} has no place in the model" for name in extra]
    ready, misfits = _convert(model, tensors, sources)
    head = f"{model.output_layer.name}."
    left = [name for name in misfits if new_outputs and name.startswith(head) and name in ready]
    left = [name for name in left if ready[name].shape[:-1] == _shape(model, name)[:-1]]
    problems += [what for name, what in misfits.items() if name not in left]
    reject_problems(problems, path)
    left += [name for name in ready if name in kept]
    flat = model.parameters
    for name in ready.keys() - left:
        tensor = np.ascontiguousarray(ready[name].astype(flat.dtype))
        flat.assign(name, model.ops.to_device(tensor))
    return left


def _shape(model: Model, name: str) -> tuple[int, ...]:
    slots = model.parameters.slots
    return (slots if name in slots else model.parameters.state_slots)[name].spec.shape


def _convert(
    model: Model, tensors: Tensors, sources: Mapping[str, WeightSource]
) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Convert a file's tensors for the model; return them and any mismatches, by parameter name."""
    names = [*model.parameters.slots, *model.parameters.state_slots]
    names = [name for name in names if not name.startswith(OF_LOSS)]
    misfits = {name: f"{name} is not in the file" for name in names if name not in sources}
    ready: dict[str, Tensor] = {}
    for name, source in sources.items():
        if source.name not in tensors or name not in names:
            continue
        tensor, shape = source.convert(tensors[source.name]), _shape(model, name)
        if name.endswith(".positions"):
            tensor = tensor[: shape[0]]  # the model may have a shorter context
        if tensor.shape != shape:
            misfits[name] = f"{source.name} has shape {tensor.shape}, {name} needs {shape}"
        ready[name] = tensor
    return ready, misfits
