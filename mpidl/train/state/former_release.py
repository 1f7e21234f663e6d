"""Makes a resumed run keep its base model, and the numerical behavior of its mpidl release."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from mpidl import checkpoint as ckpt
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.retention import is_only_provisional
from mpidl.comm.context import Context
from mpidl.config import Config, DataConfig
from mpidl.config.defaults import read_release
from mpidl.config.transforms import settle_transforms
from mpidl.data import Field, LaneSampler
from mpidl.data.schema.grid import NO_GRIDS, StoredGrids
from mpidl.data.schema.grid_comparison import compare_grids
from mpidl.errors import CheckpointError, MpidlError
from mpidl.files import write_value
from mpidl.files.decoding import decode_tree
from mpidl.log import logger
from mpidl.migrations.model_options_14 import ADDED
from mpidl.modeling.matching import list_label_orders
from mpidl.modeling.normalization import may_take_pretrained
from mpidl.models.defaults import as_option
from mpidl.optim import LAMB, Optimizer, RunState
from mpidl.options import Positive
from mpidl.task import InputSpec
from mpidl.task.rounding import keep_saved_rounding
from mpidl.task.spec import Shape, one_hot_columns
from mpidl.task.transforms import InputTransforms
from mpidl.train.feed.batches import Feed
from mpidl.train.micro_batches import with_micro_batches
from mpidl.usercode.code import is_code
from mpidl.usercode.stored_models import StoredModel, using_stored

FIRST = 1  # 0.1.0; it drew the samples in another order, and LAMB had another eps
LAMB_EPS = 1e-8
# Errors of reading a saved run's settings. Restoring the run reports them.
_UNREADABLE = MpidlError, OSError, KeyError, TypeError, msgspec.DecodeError


def follow_checkpoint(
    config: Config,
    context: Context,
    *,
    resumes: bool = False,
    file: Path | None = None,
    is_automatic: bool = False,
) -> Config:
    """Return `config` with the model options stored in the checkpoint that the run starts from.

    Defaults of model options can differ between releases. Collective.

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
        is_attempt = partial(is_only_provisional, Path(config.train.output, "checkpoints"))
        resumes = not context.on_root(is_attempt, "looking for checkpoints", bool)
    if resumes or file is not None:
        config = follow_seeds(follow_micro_batches(config, context, file), context, file)
        config = follow_defaults(config, context, file)
        if (active := read_resumed_transforms(config, context, file)) is not None:
            config = settle_transforms(config, active)
    config = _follow_inputs(config, context, resumes=resumes, file=file)
    config = _follow_one_hot(config, context, resumes=resumes, file=file)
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


def read_kept_settings(config: Config, context: Context) -> tuple[int, bool | None]:
    """Read the settings that the run in the output directory keeps if it resumes. Collective.

    They come from config.json. The run may still be overwritten, so no checkpoint is opened, which
    could need a key.

    Returns:
        The run's `train.micro_batches` (0 if it is not known), and `data.legacy_seeds`.
    """
    data = config.data

    def read() -> tuple[int, bool]:
        with suppress(*_UNREADABLE):
            tree = _read_settings_file(config)
            return _stored_micro_batches(tree), _has_legacy_seeds(tree)
        return 0, False

    count, is_legacy = context.on_root(read, "looking for an earlier run", tuple[int, bool])
    return count, True if is_legacy and _follows_seeds(data) else data.legacy_seeds


def _read_settings_file(config: Config) -> Any:
    return msgspec.json.decode(Path(config.train.output, "config.json").read_bytes())


def _stored_micro_batches(tree: Any) -> int:
    count: int = decode_tree(tree["train"]["micro_batches"], Positive)
    return count


def _has_legacy_seeds(tree: Any) -> bool:
    return decode_tree(tree["data"], DataConfig).has_legacy_seeds


def _follows_seeds(data: DataConfig) -> bool:
    return data.legacy_seeds is None and bool(data.custom_splits or data.source)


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
    is_decided = train.round_micro_batches is not None or train.micro_batches <= 2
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


def follow_seeds(
    config: Config, context: Context, file: Path | None = None, *, in_memory: bool = False
) -> Config:
    """Set `data.legacy_seeds` if the saved run has used them, unless it is set. Collective.

    See `follow_micro_batches` for the arguments.
    """
    data = config.data

    def is_legacy() -> bool:
        with suppress(*_UNREADABLE):
            return _has_legacy_seeds(_read_resumed(config, file, in_memory=in_memory))
        return False

    if not _follows_seeds(data):
        return config
    if not context.on_root(is_legacy, "looking for checkpoints", bool):
        return config
    logger.info("data.legacy_seeds = true, as in the run to resume")
    return replace(config, data=replace(data, legacy_seeds=True))


def follow_defaults(
    config: Config, context: Context, file: Path | None = None, *, in_memory: bool = False
) -> Config:
    """Return `config` with the saved run's value of `defaults`. Collective.

    See `follow_micro_batches` for the arguments.
    """

    def read() -> str | None:
        tree = {}
        with suppress(*_UNREADABLE):
            tree = dict(_read_resumed(config, file, in_memory=in_memory))
        if not tree:
            return config.defaults
        if tree.get("defaults") is None:
            return None
        return read_release(tree["defaults"], str(file or config.train.output))

    release = context.on_root(read, "looking for checkpoints", str | None)
    if release != config.defaults:
        kept = f'defaults = "{release}"' if release else "defaults is not applied"
        logger.info(f"{kept}, as in the run to resume")
    return replace(config, defaults=release)


def has_former_axes(config: Config, context: Context, file: Path | None) -> bool:
    """Return whether the run to resume arranges its fields as releases up to 0.7.0. Collective."""

    def read() -> bool:
        resumed = _read_resumed_spec(config, file)
        if resumed is None:
            return False
        return not resumed.has_permutations

    return context.on_root(read, "looking for checkpoints", bool)


def read_label_orders(config: Config, context: Context, file: Path | None) -> list[Shape]:
    """Return the axis order of each label of the run to resume, if there is one. Collective."""

    def read() -> list[Shape]:
        resumed = _read_resumed_spec(config, file)
        if resumed is None:
            return []
        return list_label_orders(resumed)

    return context.on_root(read, "looking for checkpoints", list[Shape])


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
    """

    micro_batches: int = 0
    transforms: InputTransforms | None = None
    label_orders: Sequence[Shape] = ()
    grids: StoredGrids | None = None
    statistics: InputSpec | None = None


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
        return _read_settings_file(config)
    return {} if is_new_run or meta is None else meta.config


def _follow_inputs(config: Config, context: Context, *, resumes: bool, file: Path | None) -> Config:
    """Set `data.legacy_inputs` if the run starts from a checkpoint that was trained that way."""
    data = config.data
    has_only_std = data.std is not None and data.mean is None
    if data.legacy_inputs is not None or not (has_only_std or is_code(config.model.name)):
        return config

    def is_legacy() -> bool:
        meta, _ = _read_start(config, resumes=resumes, file=file)
        if meta is None or not meta.inputs:
            return False
        spec = ckpt.read_input_spec(meta, config.train.output)
        return any(
            (spec.apart and not field.dtype) or (has_only_std and len(field.std) < len(field.mean))
            for field in spec.features
        )

    if not context.on_root(is_legacy, "looking for checkpoints", bool):
        return config
    logger.info("data.legacy_inputs = true, as in the checkpoint that the run begins from")
    return replace(config, data=replace(data, legacy_inputs=True))


def _follow_one_hot(
    config: Config, context: Context, *, resumes: bool, file: Path | None
) -> Config:
    """Set `data.standardize_one_hot` if the run resumes a checkpoint that was trained that way."""
    if config.data.standardize_one_hot is not None or not (resumes or file):
        return config

    def is_standardized() -> bool:
        spec = _read_resumed_spec(config, file)
        if spec is None:
            return False
        return any(one_hot_columns(field.columns, field.mean, field.std) for field in spec.features)

    if not context.on_root(is_standardized, "looking for checkpoints", bool):
        return config
    logger.info("data.standardize_one_hot = true, as in the checkpoint that the run begins from")
    return replace(config, data=replace(config.data, standardize_one_hot=True))


def _follow_normalization(
    config: Config, context: Context, *, resumes: bool, file: Path | None
) -> Config:
    """Keep the dataset's normalization of images if the resumed run was trained with it.

    Before 0.5.0, a pretrained model's normalization was never used instead.
    """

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
    """Return the starting checkpoint's values of the model options added after mpidl 0.1.0."""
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


class FormerRelease:
    """Keeps the behavior of mpidl 0.1.0 for a run that this release started.

    Args:
        window_bytes: The setting `data.window_bytes`.
    """

    def __init__(self, window_bytes: int, feed: Feed, optimizer: Optimizer) -> None:
        self._window_bytes = window_bytes
        self._feed = feed
        self._optimizer = optimizer
        self._by = 0

    def state(self) -> RunState:
        """Return a state that records that mpidl 0.1.0 started the run; empty for other runs."""
        state = RunState()
        if self._by:
            state.set_numbers(by=self._by)
        return state

    def load_state(self, state: RunState) -> None:
        """If mpidl 0.1.0 started the run, restore that release's sample order and LAMB `eps`."""
        if int(state.take_number("by", 0)) != FIRST or self._by:
            return
        from mpidl.data.loading.legacy_sampler import FormerSampler

        self._by, sampler, optimizer = FIRST, self._feed.sampler, self._optimizer
        # 0.1.0 had no weighted sampling
        if type(sampler) is LaneSampler and sampler.strata is None and sampler.order == "lanes":
            sample_bytes = self._feed.loader.reader.manifest.sample_bytes
            self._feed.draw_as(FormerSampler.like(sampler, sample_bytes, self._window_bytes))
        if isinstance(optimizer, LAMB) and optimizer.options.eps == LAMB.Options().eps:
            optimizer.options = replace(optimizer.options, eps=LAMB_EPS)
