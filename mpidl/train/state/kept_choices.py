"""Makes a resumed run keep its base model, and the choices that shape its model and its data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.assembly.matching import list_label_orders
from mpidl.assembly.normalization import may_take_pretrained
from mpidl.base.files import write_value
from mpidl.base.files.decoding import decode_tree
from mpidl.base.log import logger
from mpidl.base.usercode.code import is_code
from mpidl.base.usercode.stored_models import StoredModel, using_stored
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.retention import is_only_provisional
from mpidl.comm.context import Context
from mpidl.config import Config, DataConfig, OptimConfig
from mpidl.config.load import WRITER, read_stored_record
from mpidl.config.recommended import apply_recommended, fill_unset, read_setting
from mpidl.config.transforms import settle_transforms
from mpidl.data import Field
from mpidl.data.schema.grid import NO_GRIDS, StoredGrids
from mpidl.data.schema.grid_comparison import compare_grids
from mpidl.errors import CheckpointError, MpidlError
from mpidl.migrations.model_options_14 import ADDED
from mpidl.models.defaults import as_option
from mpidl.options import Place, Positive
from mpidl.task import InputSpec
from mpidl.task.conventions import Conventions
from mpidl.task.rounding import keep_saved_rounding
from mpidl.task.spec import Shape
from mpidl.task.transforms import InputTransforms
from mpidl.train.micro_batches import with_micro_batches

# Errors of reading a saved run's settings. Restoring the run reports them.
_UNREADABLE = MpidlError, OSError, KeyError, TypeError, msgspec.DecodeError
# The settings that a run takes from its checkpoint, unless the user has set them
AXES = ("data.named_axes", "data.spatial_axes", "data.staggered_axes")
KEPT = (
    *AXES,
    *("data.exact_levels", "data.share_scales", "data.ignore_rare_gaps", "data.use_groups"),
    *("data.legacy_inputs", "data.legacy_seeds", "data.standardize_one_hot"),
    *("data.tile_margin", "data.drop_last"),
    *("sync.recipe", "sync.by_node", "sync.average_every"),
    *("train.loss_per_micro_batch", "train.per_rank_state"),
)
Choices = dict[str, bool | int | str]  # values of `KEPT`


class _StoredSync(msgspec.Struct):
    strategy: str = "allreduce"
    recipe: bool | None = None
    by_node: bool | None = None
    average_every: Positive | None = None


class _StoredTrain(msgspec.Struct):
    loss_per_micro_batch: bool | None = None
    per_rank_state: bool | None = None


def follow_checkpoint(
    config: Config,
    context: Context,
    *,
    resumes: bool = False,
    file: Path | None = None,
    is_automatic: bool = False,
) -> Config:
    """Return `config` with the choices of the checkpoint that the run starts from. Collective.

    Args:
        config: The configuration as the user has written it.
        resumes: Whether the run resumes from a checkpoint in its output directory, if there is one.
        file: The checkpoint to resume from. If None, the newest.
        is_automatic: Whether the resume is that of --auto-resume.
    """
    if not resumes and file is None and config.data.custom_splits:
        from mpidl.train.feed.custom_data import forget_scan

        forget_scan(config, context)
    if is_automatic:
        # The settings of a failed attempt would hide the user's corrections.
        is_attempt = partial(is_failed_attempt, Path(config.train.output))
        resumes = not context.on_root(is_attempt, "looking for checkpoints", bool)
    if resumes or file is not None:
        config = follow_choices(follow_micro_batches(config, context, file), context, file)
        if (active := read_resumed_transforms(config, context, file)) is not None:
            config = settle_transforms(config, active)
    config = follow_weights(config, context)
    config = _follow_normalization(config, context, resumes=resumes, file=file)
    if config.model.name not in ADDED:
        return config
    look = partial(_find_added, config, resumes=resumes, file=file)
    added = context.on_root(look, "looking for checkpoints", dict[str, Any])
    now = asdict(config.model.options)
    stored = {key: as_option(value) for key, value in added.items()}
    changed = {key: value for key, value in stored.items() if now[key] != value}
    if not changed:
        return config
    written = ", ".join(f"model.{key} = {write_value(value)}" for key, value in changed.items())
    logger.info(f"{written}, as in the checkpoint that the run begins from")
    options = replace(config.model.options, **changed)
    return replace(config, model=replace(config.model, options=options))


def is_failed_attempt(run: Path) -> bool:
    """Return whether a run ended before its first result, with the choices of this release.

    Settings that then differ are the user's corrections. After an upgrade, they may instead be new
    defaults, which must not cost the run its checkpoint.
    """
    if not is_only_provisional(run / "checkpoints"):
        return False
    with suppress(*_UNREADABLE):
        return bool(read_stored_record(run)[WRITER]["version"] == mpidl.__version__)
    return True


def using_resumed_base(
    config: Config, context: Context, *, resumes: bool, file: Path | None = None
) -> AbstractContextManager[None]:
    """Return `using_stored` for the checkpoint that the run resumes from, if any. Collective.

    See `follow_checkpoint` for the arguments.
    """

    def read() -> dict[str, StoredModel]:
        meta, is_new_run = _read_start(config, resumes=resumes, file=file)
        return {} if meta is None or is_new_run else meta.pretrained

    if not (is_code(config.model.name) and (resumes or file)):
        return nullcontext()
    return using_stored(context.on_root(read, "looking for checkpoints", dict[str, StoredModel]))


def read_kept_settings(config: Config, context: Context) -> tuple[int, Choices]:
    """Read the settings that the run in the output directory keeps if it resumes. Collective.

    They come from config.json. The run may still be overwritten, so no checkpoint is opened, which
    could need a key.

    Returns:
        The run's `train.micro_batches` (0 if it is not known), and its other choices.
    """
    run = Path(config.train.output)

    def read() -> tuple[int, Choices]:
        with suppress(*_UNREADABLE):
            tree = read_stored_record(run)
            choices = {} if is_failed_attempt(run) else _list_choices(tree, config)
            return _stored_micro_batches(tree), choices
        return 0, {}

    return context.on_root(read, "looking for an earlier run", tuple[int, Choices])


def _list_choices(tree: Any, config: Config) -> Choices:
    """Return the values of `KEPT` in stored settings. Those of another strategy do not apply."""
    stored: dict[str, Any] = {"data": decode_tree(tree["data"], DataConfig)}
    sync = decode_tree(tree.get("sync", {}), _StoredSync)
    stored["sync"] = sync if sync.strategy == config.sync.strategy else _StoredSync()
    stored["train"] = decode_tree(tree.get("train", {}), _StoredTrain)
    values = {}
    for name in KEPT:
        section, _, key = name.partition(".")
        values[name] = getattr(stored[section], key)
    return {name: value for name, value in values.items() if value is not None}


def _stored_micro_batches(tree: Any) -> int:
    count: int = decode_tree(tree["train"]["micro_batches"], Positive)
    return count


def follow_micro_batches(
    config: Config, context: Context, file: Path | None = None, *, in_memory: bool = False
) -> Config:
    """Return `config` with the saved run's batch split, unless it sets another one. Collective.

    Args:
        file: The checkpoint to resume from. If None, the newest.
        in_memory: If the run has no checkpoint file, it resumes from a snapshot in memory.
    """

    def read() -> tuple[int, bool]:
        with suppress(*_UNREADABLE):
            tree = _read_resumed(config, file, in_memory=in_memory)
            return _stored_micro_batches(tree), tree["train"].get("round_micro_batches") is True
        return 0, False

    train = config.train
    is_decided = train.round_micro_batches is not None or train.micro_batch_count <= 2
    if train.sets_micro_batches and is_decided:
        return config
    count, rounds = context.on_root(read, "looking for checkpoints", tuple[int, bool])
    if not count or (train.sets_micro_batches and count != train.micro_batches):
        return config
    if train.round_micro_batches is not None:
        rounds = train.round_micro_batches
    elif train.sets_micro_batches and not rounds and count % context.size and count > context.size:
        logger.info(
            "train.round_micro_batches = false, as in the run to resume: each rank runs one pass, "
            "unless the ranks divide train.micro_batches"
        )
    return with_micro_batches(config, count, rounds)


def follow_choices(
    config: Config, context: Context, file: Path | None = None, *, in_memory: bool = False
) -> Config:
    """Return `config` with the saved run's values of `KEPT`, unless they are set. Collective.

    See `follow_micro_batches` for the arguments.
    """

    def read() -> Choices:
        with suppress(*_UNREADABLE):
            return _list_choices(_read_resumed(config, file, in_memory=in_memory), config)
        return {}

    choices = context.on_root(read, "looking for checkpoints", Choices)
    config = _adopt(config, choices, "the run to resume")
    return _follow_optimizer(config, context, file, in_memory=in_memory)


def _follow_optimizer(
    config: Config, context: Context, file: Path | None, *, in_memory: bool
) -> Config:
    """Replace the optimizer that mpidl has chosen by that of the saved run. Collective."""
    optim = config.optim
    if not optim.automatic:
        return config

    def read() -> dict[str, Any]:
        with suppress(*_UNREADABLE):
            return dict(_read_resumed(config, file, in_memory=in_memory)["optim"])
        return {}

    stored = context.on_root(read, "looking for checkpoints", dict[str, Any])
    if not stored or stored.get("automatic"):
        return config
    logger.info(f"optim.name = {write_value(stored['name'])}, as in the run to resume")
    defaults = OptimConfig.read({"name": optim.name}, Place()).to_tree()
    for key, value in optim.to_tree().items():
        if key not in ("automatic", *optim.automatic) and value != defaults.get(key):
            stored[key] = value  # an override
    return replace(config, optim=OptimConfig.read(stored, Place()))


def follow_weights(config: Config, context: Context) -> Config:
    """Return `config` with the form of the inputs that `model.weights` has learned. Collective."""
    if Path(config.model.weights or "").suffix != ckpt.SUFFIX:
        return config
    names = ["data.legacy_inputs"]
    if "train" not in config.data.custom_splits:
        names += AXES

    def read() -> Choices:
        with suppress(*_UNREADABLE):
            meta, _ = _read_start(config, resumes=False, file=None)
            choices = {} if meta is None else _list_choices(meta.config, config)
            return {name: choices[name] for name in names if name in choices}
        return {}

    return _adopt(config, context.on_root(read, "reading model.weights", Choices), "model.weights")


def _adopt(config: Config, choices: Choices, source: str) -> Config:
    """Return `config` with `choices` in its unset settings, and log where a new run differs."""
    new_run = apply_recommended(config)
    unusual = [
        f"{name} = {write_value(value)}"
        for name, value in choices.items()
        if read_setting(config, name) is None and _is_unusual(value, read_setting(new_run, name))
    ]
    if unusual:
        logger.info(f"{', '.join(unusual)}, as in {source}")
    return fill_unset(config, choices)


def _is_unusual(value: object, recommended: object) -> bool:
    return value is True if recommended is None else value != recommended


def read_label_orders(config: Config, context: Context, file: Path | None) -> list[Shape]:
    """Return the axis order of each label of the run to resume, if there is one. Collective."""

    def read() -> list[Shape]:
        resumed = _read_resumed_spec(config, file)
        if resumed is None:
            return []
        return list_label_orders(resumed)

    return context.on_root(read, "looking for checkpoints", list[Shape])


def read_conventions(config: Config, context: Context, file: Path | None) -> Conventions | None:
    """Return the conventions of the run to resume, if there is one. Collective."""

    def read() -> Conventions | None:
        resumed = _read_resumed_spec(config, file)
        return None if resumed is None else resumed.meaning

    return context.on_root(read, "looking for checkpoints", Conventions | None)


def read_other_grids(
    config: Config, spec: InputSpec, context: Context, file: Path | None
) -> StoredGrids | None:
    """Return the grids of the run to resume, if its data now have another order. Collective."""
    grids = spec.grids
    if not grids or config.data.by_position:
        return None

    def read() -> StoredGrids | None:
        resumed = _read_resumed_spec(config, file)
        if resumed is None:
            return None
        saved = resumed.grids or NO_GRIDS
        for name, grid in grids.fields.items():
            if compare_grids(grid, saved.fields.get(name, grid)).alignment:
                return saved
        return None

    return context.on_root(read, "looking for checkpoints", StoredGrids | None)


@dataclass(frozen=True)
class SavedChoices:
    """The choices of the run to resume.

    Attributes:
        micro_batches: If not 0, it replaces the automatic choice of `train.micro_batches`.
        transforms: If given, they are not fitted again.
        label_orders: The result of `read_label_orders`.
        grids: If given, the training data are aligned with them.
        statistics: If given, the fields that differ from these only by rounding take their values.
        conventions: If given, the module and the loss are not probed.
    """

    micro_batches: int = 0
    transforms: InputTransforms | None = None
    label_orders: Sequence[Shape] = ()
    grids: StoredGrids | None = None
    statistics: InputSpec | None = None
    conventions: Conventions | None = None


NEW_RUN = SavedChoices()


def kernels_of_run(config: Config, context: Context) -> AbstractContextManager[None]:
    """Make `model.kernels = "auto"` repeat the choice of the run's checkpoints. Collective."""
    if getattr(config.model.options, "kernels", None) != "auto":
        return nullcontext()
    from mpidl.checkpoint.file.reader import read_parameter_names
    from mpidl.checkpoint.retention import list_checkpoints
    from mpidl.models.custom import as_stored

    def read_names() -> list[str]:
        paths = list_checkpoints(Path(config.train.output) / "checkpoints")
        return next(filter(None, map(read_parameter_names, paths)), [])

    return as_stored(context.on_root(read_names, "reading the checkpoints", list[str]), verify=True)


def read_resumed_transforms(
    config: Config, context: Context, file: Path | None
) -> dict[str, int] | None:
    """Return the transform settings of the run to resume, if "auto" needs them. Collective."""

    def read() -> dict[str, int] | None:
        resumed = _read_resumed_spec(config, file)
        if resumed is None:
            return None
        return resumed.fitted.settings

    if not config.automatic_transforms:
        return None
    return context.on_root(read, "looking for checkpoints", dict[str, int] | None)


def read_other_rounding(
    config: Config,
    spec: InputSpec,
    fields: Mapping[str, Field],
    context: Context,
    file: Path | None,
) -> InputSpec | None:
    """Return `spec` with the statistics of the run to resume, if their rounding differs.

    Collective.
    """

    def read() -> InputSpec | None:
        resumed = _read_resumed_spec(config, file)
        if resumed is None:
            return None
        kept = keep_saved_rounding(spec, resumed, fields)
        return None if kept == spec else kept

    return context.on_root(read, "looking for checkpoints", InputSpec | None)


def read_other_transforms(
    config: Config, spec: InputSpec, context: Context, file: Path | None
) -> InputTransforms | None:
    """Return the transforms of the run to resume, if only their values differ. Collective.

    Another processor or release may fit other values to the same data.
    """

    def read() -> InputTransforms | None:
        resumed = _read_resumed_spec(config, file)
        if resumed is None:
            return None
        saved = resumed.named_as(spec)
        if saved.fitted == spec.fitted or saved.fitted.settings != spec.fitted.settings:
            return None
        if not saved.fitted.follows_log_request(spec.fitted.log_request):
            return None
        return saved.fitted if saved.with_transforms(spec.transforms) == spec else None

    if not spec.transforms:
        return None
    return context.on_root(read, "looking for checkpoints", InputTransforms | None)


def _read_resumed_spec(config: Config, file: Path | None) -> InputSpec | None:
    """Return the input specification of the checkpoint to resume, if there is one."""
    meta, is_new_run = _read_start(config, resumes=True, file=file)
    if meta is None or is_new_run or not meta.inputs:
        return None
    return ckpt.read_input_spec(meta, config.train.output)


def _read_resumed(config: Config, file: Path | None, *, in_memory: bool) -> Any:
    """Return the stored settings of the run to resume; {} if there is no such run."""
    meta, is_new_run = _read_start(config, resumes=True, file=file)
    if is_new_run and in_memory:
        return read_stored_record(Path(config.train.output))
    return {} if is_new_run or meta is None else meta.config


def _follow_normalization(
    config: Config, context: Context, *, resumes: bool, file: Path | None
) -> Config:
    """Keep the dataset's normalization of images, if the resumed run was trained with it."""

    def is_by_field() -> bool:
        spec = _read_resumed_spec(config, file)
        if spec is None:
            return False
        return may_take_pretrained(config, spec) and len(spec.features[0].mean) == 1

    is_possible = (resumes or file) and (config.model.weights or is_code(config.model.name))
    if not (is_possible and context.on_root(is_by_field, "looking for checkpoints", bool)):
        return config
    return replace(config, data=replace(config.data, normalize="field"))


def _read_start(
    config: Config, *, resumes: bool, file: Path | None
) -> tuple[ckpt.Meta | None, bool]:
    """Return the metadata of the run's starting checkpoint (or None), and if the run is new."""
    weights = Path(config.model.weights or "")
    paths = [file] if file is not None else []
    if resumes and not paths:
        paths = ckpt.list_checkpoints(Path(config.train.output) / "checkpoints")
    is_new_run = not paths
    paths = paths or ([weights] if weights.suffix == ckpt.SUFFIX else [])
    for path in paths:
        config.security.apply()
        with suppress(CheckpointError), open_checkpoint(path) as opened:  # loading it will raise
            return read_meta(opened, path), is_new_run
    return None, is_new_run


def _find_added(config: Config, *, resumes: bool, file: Path | None) -> dict[str, Any]:
    """Return the starting checkpoint's values of the model options in `ADDED`."""
    meta, is_new_run = _read_start(config, resumes=resumes, file=file)
    model = {} if meta is None else meta.config.get("model", {})
    if meta is None or model.get("name") != config.model.name:
        return {}
    added = {key: model[key] for key in ADDED[config.model.name] if key in model}
    if is_new_run and config.model.name == "gpt":
        return _inherit_generation_options(config, meta, added)
    return added


def _inherit_generation_options(
    config: Config, meta: ckpt.Meta, stored: dict[str, Any]
) -> dict[str, Any]:
    """Return a gpt checkpoint's context length and EOS token, unless the user has set them."""
    if positions := meta.parameters.get("embedding1.positions"):
        stored = stored | {"context": positions[1][0]}  # includes the window that it was trained on
    given = asdict(config.model.options)
    return {key: value for key, value in stored.items() if not given[key]}
