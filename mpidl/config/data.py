"""The section `[data]`: stored datasets, custom datasets, and how they are read."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from msgspec import Meta, field
from msgspec.structs import replace

from mpidl.base.usercode.allowed import DATA_CODE_KEYS, find_code, is_agreed
from mpidl.base.usercode.code import Code
from mpidl.data.custom.names import is_custom_dataset, is_object_name, names_dataset
from mpidl.data.loading.sampler import READ_BYTES, WINDOW_BYTES
from mpidl.data.storage.locations import has_secret
from mpidl.errors import ConfigError
from mpidl.options import Place, Positive, Rate, Section

Split = Literal["validation", "test"]
# `check` tests the strings: a pattern in these unions corrupts the memory of msgspec 0.22.
Means = float | Annotated[tuple[float, ...], Meta(min_length=1)] | str
Deviations = Rate | Annotated[tuple[Rate, ...], Meta(min_length=1)] | str
Thresholds = dict[str, Annotated[float, Meta(ge=0, le=1e300)]]
MAX_WORKERS = 1024
_versions: dict[tuple[str, str], Code] = {}  # the code that was read, by name and checksum


class DataConfig(Section, frozen=True):
    """The datasets and how they are read.

    Attributes:
        train: Training set: a directory written by `mpidl shard` or `mpidl index`; a list of such
            directories with the same fields, which are mixed; a custom dataset, "data.py:Molecules"
            (docs/reference/datasets.md); or a number of samples, for a job without data.
        weights: Sampling weight of each dataset in data.train. Default: proportional to size. For a
            custom dataset, the weight of each dataset in its `ConcatDataset`.
        balance: Resampling against class imbalance: "classes" draws all classes equally often,
            "sqrt" in proportion to the square root of their size, "none" disables it. With
            data.weights, each dataset is balanced separately.
        epoch_samples: Number of samples per epoch. Default: the size of the training set.
        validation: Validation set, evaluated after each epoch (train.validate_epochs). Selects
            `best.h5` (the lower loss breaks a tie) and drives early stopping and the plateau
            schedule.
        test: Test dataset, evaluated once, after training, on the best checkpoint, unless it is
            the validation dataset. If data.validation is not set, data.test takes its role.
        feature: Input field, or a list of fields to concatenate along the channel axis. Optional if
            the dataset has a single feature field.
        label: Label field, or a list of fields for a regression or multilabel task. Optional if the
            dataset has a single label field.
        layout: How to interpret 2-D samples: "image" is (height, width), "series" is (steps,
            channels), and "auto" follows the model. "axes" gives a module or an mlp maps with
            their time steps and levels as channels, as other models get them. Stored in
            checkpoints.
        normalize: Input normalization: statistics per "channel" (or table column) or per "field".
            "auto" normalizes floats per channel and bytes per field, but 8-bit RGB images as a
            pretrained model from timm or transformers expects.
        mean: Mean for input normalization, (x - mean) / std, in the units of the stored values:
            one number, a list with one per channel or level, or a .npy file with such a list. A
            table gives one of these for each input or target by name, as in {z = "z.npy", t = 280}.
            Default: see data.normalize.
        std: Standard deviation for input normalization, in the forms of data.mean.
        tensors: Inputs and targets that keep their symmetry under rotations, as an equivariant
            model needs: each entry gets a single scale and no shift. It names a field, or a table's
            columns as in "S_*" or "u + v + w".
        log: Log transform: the columns or fields, inputs or targets, that the model takes on a
            logarithmic scale, as in ["qc", "rate"]. They may have zeros and both signs. A table
            such as {qc = 1e-12} gives the magnitude below which the scale is linear. true takes
            those that spread over many decades (docs/reference/models.md#logarithmic-scales).
        robust: Robust scaling of a table's numeric columns: subtract the median, divide by the
            interquartile range, and limit the result smoothly to 3. All fitted transforms also
            accept "auto" (docs/reference/models.md#fitted-transforms).
        ramps: Numeric embeddings: add up to this many inputs for each numeric column of a table,
            each of which rises between two quantiles.
        flag_missing: Add a missing-value indicator for each column of a table that has gaps.
        forward_fill: A missing value in a window takes the last known value instead of the mean.
            A gap at the start of a window takes the window's first known value.
        exact_levels: With `named_axes`, normalize each level by the dataset's statistics of all
            its values, instead of an estimate from a few samples. True by default.
        by_position: Take all datasets as they are stored. By default, their coordinates are
            compared with `model.weights` and the first training dataset, and aligned if only
            their order differs.
        trust_held_out: Start although the validation or test set shares samples with the training
            data of this run or of `model.weights`, or has columns in other units.
        trust_fields: The fields that are right as they are stored, although a value looks like a
            sentinel such as -999, the statistics overflow, or the first axis looks like the
            channels.
        aligned_axes: The dimensions that are aligned by their coordinates even if an integer field
            or a class may refer to their positions, such as ["station"]. Without this, another
            order of such a dimension is an error. The model stores them for `predict`.
        ignore_rare_gaps: Whether a forecast is valid one usual step later although some rows of a
            regular training series are missing. Otherwise one long step in the training data dates
            each forecast at the next row. Gaps that recur, such as nights, always do so. True by
            default.
        use_groups: Whether the groups of a split (`mpidl shard --group`) count as the independent
            units. The linear path and the linear baseline then choose their penalty by grouped
            cross-validation, and the verdict's confidence interval is clustered by group. True by
            default.
        share_scales: Normalize a forecast's target like its past values in the inputs. True by
            default.
        named_axes: Arrange all fields by the names of their axes: channels and levels become the
            model's channels, each with its own statistics, and a field without them gets one
            channel. True by default for stored datasets; false keeps the axes as they are stored.
            A run follows the checkpoint that it resumes or takes its weights from.
        spatial_axes: With `named_axes`, which axes are space. The default, "all", takes every axis
            that is not time and not named as channels, as r and z in (variable, r, z)
            (docs/reference/grids.md#named-axes).
        staggered_axes: Match spatial axes of different names, such as (xf, y) and (x, y), by
            position. Set automatically.
        spatial_weights: Weights over space for the loss and the metrics of a regression or a
            rollout: "latitude" for its cosine, or a .npy file that broadcasts against the grid.
        tile: Spatial size of the overlapping tiles in which validation and prediction run the
            model, such as [128, 128, 128]. Default: whole samples.
        tile_margin: Points at each inner edge of a tile whose outputs are discarded. Results equal
            those of whole samples if it covers the model's reach. By default, that reach is
            measured, and the margin is at least an eighth of a tile.
        exact: Input fields that are not normalized, for a model with several inputs. By default
            these are masks, and integer fields that the model accepts as integers, except 8-bit
            images.
        legacy_inputs: Normalize the masks and integers of a model with several inputs, and subtract
            the first channel's mean if only std is set. Only a checkpoint sets it.
        standardize_one_hot: Standardize the one-hot columns of a table like its other columns,
            instead of keeping 0 and 1. Only a checkpoint sets it.
        shuffle: Shuffle the samples in every epoch. The order depends on the seed and the epoch.
        order: How samples are shuffled. "uniform" permutes all samples, so every rank reads from
            the whole dataset. "blocks" gives each rank random blocks of consecutive samples.
            "auto" follows the checkpoint of a resumed run; otherwise it is "uniform" for custom
            datasets and "blocks" for stored ones.
        drop_last: Omit the last batch of each epoch if it is incomplete. By default, a shuffled run
            does so only if its loss couples samples, and that batch is less than half full.
        window_bytes: Bytes of the dataset to hold in memory, summed over all ranks. A smaller
            dataset is read once and cached. A larger dataset is read in windows of several steps.
        read_bytes: Wanted size of each read from a large dataset. The windows grow beyond
            data.window_bytes to reach it, up to 1/16 of the dataset; 0 disables that. Default:
            9 MiB, or 0 if data.window_bytes was changed. A resumed run follows its checkpoint.
        driver: I/O driver. With "posix", each rank opens the files it needs. With "mpio" or
            "mpio-collective", all ranks read one shared file through MPI-IO (parallel h5py),
            independently or together. "auto" is "posix", which needs the least CPU time.
        verify: Verify the checksum of each block of a dataset before its first use in a job.
            Indexed files are verified if they are mpidl's own shards, or with `index --checksum`.
        train_args: Keyword arguments of the class or function that data.train names.
        validation_args: Keyword arguments of the class or function that data.validation names.
        test_args: Keyword arguments of the class or function that data.test names.
        collate: Function that joins a list of samples into the batch of a custom step,
            "data.py:collate". Default: the dataset's `collate` method, else PyTorch's default.
        collate_args: Further keyword arguments of data.collate, or those of its constructor if it
            is a class.
        workers: Number of worker processes per rank that prefetch a custom dataset. 0 reads in the
            main process. Does not affect results.
        start_method: How workers start. "fork" shares the rank's dataset. With "spawn", each worker
            constructs the dataset again, which suits datasets that use threads.
        generated: The held-out custom datasets whose constructor gets a seed of its own, because it
            generates data. The others get the seed of data.train, so that `random_split` gives
            disjoint parts. Default: those that would repeat the values of another split.
        legacy_seeds: Read custom datasets with the same seeds for all splits, without seeding their
            own generators, and without the epoch. Only a checkpoint sets it.
        ragged: How a custom step receives a stored variable-size field NAME. "pad" pads it with
            zeros and adds NAME_lengths and NAME_mask to the batch. "concatenate" joins the samples
            and adds NAME_lengths, NAME_offsets and NAME_batch.
        channels: Whether the images or volumes of a custom dataset without a custom step have their
            channels "first" or "last"; "auto": first for tensors and for custom models.
        source: The dataset object of which `mpidl.fit` has stored a copy in data.train. Set
            automatically.
        code: SHA-256 of the user code that each setting of this section refers to. Set
            automatically.
    """

    train: str | tuple[str, ...]
    weights: tuple[Annotated[float, Meta(gt=0)], ...] | None = None
    balance: Literal["none", "classes", "sqrt"] = "none"
    epoch_samples: Positive | None = None
    test: str | None = None
    feature: str | tuple[str, ...] | None = None
    label: str | tuple[str, ...] | None = None
    layout: Literal["auto", "image", "series", "axes"] = "auto"
    normalize: Literal["auto", "channel", "field"] = "auto"
    mean: Means | dict[str, Means] | None = None
    std: Deviations | dict[str, Deviations] | None = None
    shuffle: bool = True
    window_bytes: Positive = WINDOW_BYTES
    driver: Literal["auto", "posix", "mpio", "mpio-collective"] = "auto"
    verify: bool = True
    validation: str | None = None
    exact: tuple[str, ...] | None = None
    legacy_inputs: bool | None = None
    train_args: dict[str, Any] = field(default_factory=dict)
    validation_args: dict[str, Any] = field(default_factory=dict)
    test_args: dict[str, Any] = field(default_factory=dict)
    collate: str | None = None
    collate_args: dict[str, Any] = field(default_factory=dict)
    workers: Annotated[int, Meta(ge=0, le=MAX_WORKERS)] = 0
    ragged: Literal["pad", "concatenate"] = "pad"
    channels: Literal["auto", "first", "last"] = "auto"
    source: str | None = None
    code: dict[str, str] = field(default_factory=dict)
    read_bytes: Annotated[int, Meta(ge=0)] | None = None
    order: Literal["auto", "uniform", "blocks", "lanes"] = "auto"
    drop_last: bool | None = None
    start_method: Literal["fork", "spawn"] = "fork"
    generated: tuple[Split, ...] | None = None
    legacy_seeds: bool | None = None
    standardize_one_hot: bool | None = None
    share_scales: bool | None = None
    # "transposed" corrects only the fields that would be transposed against each other.
    named_axes: bool | Literal["transposed"] | None = None
    spatial_weights: str | None = None
    tile: Annotated[tuple[Positive, ...], Meta(min_length=1, max_length=3)] | None = None
    tile_margin: Annotated[int, Meta(ge=0)] | None = None
    robust: bool | Literal["auto"] | None = None
    ramps: Annotated[int, Meta(ge=0, le=256)] | Literal["auto"] | None = None
    flag_missing: bool | Literal["auto"] | None = None
    forward_fill: bool | Literal["auto"] | None = None
    exact_levels: bool | None = None
    by_position: bool | None = None
    aligned_axes: tuple[str, ...] | None = None
    ignore_rare_gaps: bool | None = None
    spatial_axes: Literal["all", "maps"] | None = None
    use_groups: bool | None = None
    log: bool | Literal["auto"] | tuple[str, ...] | Thresholds | None = None
    staggered_axes: bool | None = None
    trust_held_out: bool | None = None
    tensors: tuple[str, ...] | None = None
    trust_fields: tuple[str, ...] | None = None

    @classmethod
    def read(cls, tree: Mapping[str, Any], place: Place) -> Self:
        """Read the section, and record the checksum of each code file that it refers to.

        No code is executed. If the settings already hold a file's checksum, the file is not opened
        until it is needed. A trained model can thus be loaded without the file that defines its
        dataset.
        """
        section, checksums = super().read(tree, place), {}
        for key, name in section.code_names.items():
            checksums[key] = section.code.get(key, "")
            if not checksums[key] or is_agreed():
                checksums[key] = section.find(key, name).sha256
        return replace(section, code=checksums)

    @property
    def code_names(self) -> dict[str, str]:
        """Return the settings of this section that refer to user code, with their values."""
        values = {key: getattr(self, key) for key in DATA_CODE_KEYS} | {"train": self.folders[0]}
        return {key: name for key, name in values.items() if names_dataset(name)}

    def find(self, key: str, name: str) -> Code:
        """Return the user code that a setting refers to, which must match its recorded checksum.

        Raises:
            ConfigError: The code is missing or has changed, or the user has not allowed it.
        """
        checksum = self.code.get(key, "")
        code = _versions.get((name, checksum)) or find_code(name, checksum, f"data.{key}")
        _versions[name, code.sha256] = code
        return code

    @property
    def window_size(self) -> tuple[int, int]:
        """Return the settings `window_bytes` and `read_bytes`, with the default filled in."""
        default = READ_BYTES if self.window_bytes == WINDOW_BYTES else 0
        return self.window_bytes, default if self.read_bytes is None else self.read_bytes

    @property
    def sample_order(self) -> Literal["uniform", "blocks", "lanes"]:
        """Return the setting `order`, with the default of a new run filled in."""
        if self.order != "auto":
            return self.order
        return "uniform" if self.source or "train" in self.custom_splits else "blocks"

    @property
    def arranges_axes(self) -> bool:
        """Whether all fields are arranged by the names of their axes."""
        return self.named_axes is True

    @property
    def splits(self) -> dict[str, str]:
        """Return the first training dataset and the held-out datasets, keyed by setting name."""
        return {"train": self.folders[0], **{str(k): v for k, v in self.held_out.items()}}

    @property
    def custom_splits(self) -> dict[str, str]:
        """Return the `splits` that are custom datasets."""
        return {key: name for key, name in self.splits.items() if is_custom_dataset(name)}

    @property
    def stored(self) -> tuple[str, ...]:
        """Return the locations of the datasets on disk: training sets first, then held-out sets."""
        places = *self.folders, *self.held_out.values()
        return tuple(place for place in places if not is_custom_dataset(place))

    @property
    def folders(self) -> tuple[str, ...]:
        """Return the training datasets, always as a tuple."""
        return (self.train,) if isinstance(self.train, str) else self.train

    @property
    def held_out(self) -> dict[Split, str]:
        """Return the validation and test sets by split. The first entry selects the best model."""
        is_same = (self.test, self.test_args) == (self.validation, self.validation_args)
        test = None if is_same else self.test
        splits: dict[Split, str | None] = {"validation": self.validation, "test": test}
        return {split: folder for split, folder in splits.items() if folder}

    @property
    def selection_split(self) -> Split:
        """Return the name of the split that is evaluated after each epoch."""
        return "validation" if self.validation else "test"

    def check(self, place: Place) -> None:
        """Reject secrets in URLs and settings that contradict each other."""
        folders = self.folders
        held_out = {split: (folder,) for split, folder in self.held_out.items()}
        for key, places in (("train", folders), *held_out.items()):
            if any(map(has_secret, places)):
                raise ConfigError(
                    "a URL must not contain a password or a query, because logs and checkpoints "
                    "store it",
                    setting=place.name(key),  # the text of --set has the secret
                    remedy="remove it from the URL, and write it to a file that fsspec reads: "
                    "~/.config/fsspec/conf.json (see docs/reference/clusters.md)",
                )
        if not folders or len(set(folders)) < len(folders):
            raise place.error(
                "data.train must list at least one dataset, without duplicates",
                "train",
                remedy="list each dataset once",
            )
        self._check_custom(place)
        self._check_files(place)
        is_stored = "train" not in self.custom_splits
        if is_stored and self.weights is not None and len(self.weights) != len(folders):
            raise place.error(
                f"data.weights has {len(self.weights)} entries for {len(folders)} dataset(s) in "
                "data.train",
                "weights",
                remedy="give one weight for each dataset",
            )
        drawn = [k for k in ("weights", "epoch_samples") if getattr(self, k) is not None]
        drawn += ["balance"] if self.balance != "none" else []
        if drawn and not self.shuffle:
            raise place.error(
                f"data.{drawn[0]} draws samples in a random order, but data.shuffle is false",
                drawn[0],
                remedy=f"set data.shuffle = true, or remove data.{drawn[0]}",
            )

    def _check_files(self, place: Place) -> None:
        """Reject strings that should name .npy files, but do not."""
        for key in ("mean", "std", "spatial_weights"):
            value = getattr(self, key)
            words = ["latitude"] if key == "spatial_weights" else []
            for text in value.values() if isinstance(value, dict) else [value]:
                if isinstance(text, str) and not text.endswith(".npy") and text not in words:
                    other = '"latitude"' if words else "a number, a list of numbers,"
                    what = f"data.{key} is {text!r}, but must be {other} or a .npy file"
                    raise place.error(what, key, remedy="correct the value")

    def _check_custom(self, place: Place) -> None:
        """Reject settings that conflict with a dataset defined in Python, or that require one."""
        if len(self.folders) > 1 and any(map(is_custom_dataset, self.folders)):
            what = "data.train cannot mix a custom dataset with other datasets"
            remedy = "join them in a ConcatDataset, whose datasets data.weights can weight"
            raise place.error(what, "train", remedy=remedy)
        if self.collate and not (names_dataset(self.collate) or is_object_name(self.collate)):
            what = f"data.collate must name a function, but is {self.collate!r}"
            raise place.error(what, "collate", remedy='write it as "data.py:collate"')
        for key in DATA_CODE_KEYS:
            if getattr(self, f"{key}_args") and key not in self.code_names:
                what = f"data.{key}_args is set, but data.{key} does not name a class or function"
                raise place.error(what, f"{key}_args", remedy=f"remove data.{key}_args")
        if self.tile_margin is not None and not self.tile:
            place.note("data.tile_margin has no effect without data.tile")
        if self.workers and not (self.custom_splits or self.source):
            place.note("data.workers has no effect: threads read stored datasets")
