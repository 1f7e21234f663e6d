"""Command-line options that several commands share, and the code that opens their model."""

from __future__ import annotations

import argparse
import signal
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Protocol, Self, get_origin

from msgspec.structs import FieldInfo

from mpidl.base.environment import BACKENDS
from mpidl.base.files import read_value
from mpidl.cli.command import Flag, OptionGroup, Positional, as_help, describe_argument
from mpidl.comm import launcher
from mpidl.errors import ConfigError, MpidlError
from mpidl.options import LARGEST, OneOf, documented

if TYPE_CHECKING:
    from mpidl.comm.context import Context
    from mpidl.importers.opener.function import OpenerChoice
    from mpidl.inference.predict import Predictor

    Opened = tuple[Predictor, Context]


def whole(least: int, most: int = LARGEST) -> Callable[[str], int]:
    """Return a parser for `Flag.read` that accepts integers from `least` to `most`."""

    def read(text: str) -> int:
        if not text.isdecimal() or not least <= int(text[:20]) <= most:
            limits = f"of at least {least}" if most == LARGEST else f"from {least} to {most}"
            raise argparse.ArgumentTypeError(f"{text!r} is not an integer {limits}")
        return int(text)

    return read


SEVERAL = "may be given several times"
Checkpoint = Annotated[
    Path,
    Positional(text="a checkpoint file, or the output folder of a run (its best checkpoint)"),
]
ModelName = Annotated[
    Path,
    Positional(
        text="a run (its best checkpoint), a checkpoint file, a PyTorch module net.py:Net, or the "
        "folder or hub name (OWNER/MODEL) of a Hugging Face model or adapter"
    ),
]
RunFile = Annotated[
    str,
    Positional(text="the run configuration, a TOML file (docs/reference/settings.md)"),
]
Overrides = Annotated[
    tuple[str, ...],
    Flag("--set", metavar="KEY=VALUE", text="override one value, e.g. optim.lr=0.1"),
]
Faults = Annotated[
    str | None,
    Flag(
        metavar="FAULTS",
        text="inject faults to test the job, as in "
        '"kill:2@step=50 hang:1@evaluate slow:3x5 full:checkpoint" (docs/reference/checkpoints.md)',
    ),
]
Recipients = Annotated[
    tuple[str, ...],
    Flag(
        metavar="RECIPIENT",
        text="encrypt the output for a recipient: an identity in MPIDL_KEYS, or the path of a "
        f"sealing certificate; {SEVERAL}",
    ),
]
Plaintext = Annotated[bool, Flag(text="write unencrypted results even if an input is encrypted")]
DatasetArguments = Annotated[
    tuple[str, ...],
    Flag(
        "--arg",
        metavar="KEY=VALUE",
        text="a keyword argument of the function of --open, or of a dataset data.py:NAME, as in "
        f"level=850; {SEVERAL}",
    ),
]
OpenFunction = Annotated[
    str,
    Flag(
        "--open",
        metavar="FILE.py:FUNCTION",
        text="read each file with this function, which returns or yields an xarray.Dataset, a "
        "pandas.DataFrame or a dict of arrays (docs/reference/recipes.md). Models and --like "
        "remember it; 'none' reads the files directly",
    ),
]
ModelRanks = Annotated[
    str,
    Flag(
        metavar="AXIS=RANKS,...",
        text="for a model that does not fit on one rank: tensor=2 or pipeline=4; for another "
        "PyTorch module in a batch job, shard=4 (docs/reference/large-models.md)",
    ),
]
SignerName = Annotated[
    str | None,
    Flag(
        "--identity",
        metavar="NAME",
        text="the signer: a folder in MPIDL_KEYS, or the PEM file of a private key (default: "
        "security.identity in the file that MPIDL_SECURITY names, else the job, else you)",
    ),
]
TrustedFiles = Annotated[
    tuple[str, ...],
    Flag(
        "--trusted",
        metavar="FILE",
        text="trusted signers: 'site' for all of this site, or a PEM file with a public key, a "
        f"root certificate or its revocation list; {SEVERAL} (default: security.trusted in the "
        "file that MPIDL_SECURITY names, else 'site')",
    ),
]
BackendName = Annotated[
    str,
    OneOf(BACKENDS),
    Flag(text="compute backend (default: auto, which uses a GPU if there is one)"),
]
MissingValues = Annotated[
    tuple[str, ...],
    Flag(
        metavar="VALUE",
        text="a value that marks missing data, such as -999, or rain=-999 for one column",
    ),
]
SameUnits = Annotated[
    tuple[str, ...],
    Flag(
        metavar="UNIT=EXPECTED",
        text="confirm that a file's unit is another spelling of the expected one, as in mb=hPa",
    ),
]
JoinKey = Annotated[
    tuple[str, ...],
    Flag(
        metavar="COLUMN",
        text="with --label-files: join by this column alone. Repeat it for a key of several "
        "columns; write id=sample_id if the label files use another name",
    ),
]
Missing = Annotated[
    Literal["refuse", "mean"],
    Flag(
        text="how to treat missing feature values (empty cells, NaN, fill values): raise an "
        "error, or impute the mean of the column or channel (default: refuse)"
    ),
]


def read_dataset_arguments(assignments: Iterable[str]) -> dict[str, Any]:
    """Return the values of --arg by their keys.

    Raises:
        ConfigError: An argument does not have the form KEY=VALUE.
    """
    return {key: read_value(text) for key, text in _split_arguments(assignments).items()}


def choose_opener(name: str, assignments: Iterable[str]) -> OpenerChoice:
    """Return the values of --open and --arg."""
    from mpidl.importers.opener.function import OpenerChoice

    return OpenerChoice(name, _split_arguments(assignments))


def choose_join(
    label_files: Sequence[Path], key: tuple[str, ...], *, skips_unmatched: bool
) -> dict[str, Any]:
    """Return the arguments of `open_source` for --key and --skip-unmatched."""
    from mpidl.data.sources.questions import explain_unused

    if not (key or skips_unmatched):
        return {}
    if not label_files:
        raise explain_unused("--key" if key else "--skip-unmatched", "--label-files")
    return {"key": key, "skips_unmatched": skips_unmatched}


def _split_arguments(assignments: Iterable[str]) -> dict[str, str]:
    arguments = {}
    for text in assignments:
        key, separator, value = text.partition("=")
        if not (key and separator):
            what = f"--arg expects KEY=VALUE, got {text!r}"
            raise ConfigError(what, option="--arg", remedy="write --arg split=test")
        arguments[key] = value
    return arguments


def _open_replica(args: ModelCommand, context: Context) -> Predictor:
    """Load the whole model on every rank. Collective."""
    from mpidl.inference.predict import Predictor

    options = getattr(args, "model", None)
    return Predictor(args.checkpoint, context, backend=args.backend, options=options)


class ModelCommand(Protocol):
    """Options of a command that uses a model."""

    @property
    def checkpoint(self) -> Path: ...

    @property
    def backend(self) -> str: ...

    @property
    def parallel(self) -> str: ...


@contextmanager
def opened_model(args: ModelCommand, context: Context) -> Iterator[Opened | None]:
    """Load the model that the checkpoint, --backend and --parallel options name. Collective.

    Yields:
        The predictor, and the context of the ranks that call it. With --parallel, only the first
        rank of each model-parallel group gets this pair. The other ranks of the group compute their
        shards of the model at its request, and yield None when it has finished.
    """
    if not args.parallel:
        yield _open_replica(args, context), context
        return
    from mpidl.comm import phases
    from mpidl.comm.fault.limits import start_watchdog
    from mpidl.comm.signals import StopRequest
    from mpidl.inference.model_group import ModelGroup, read_sizes
    from mpidl.inference.source import ModelOptions, is_pretrained

    with context.fail_together("reading the command line"):
        config = read_sizes(args.parallel)
    options = getattr(args, "model", ModelOptions())
    if context.on_root(partial(is_pretrained, args.checkpoint), "finding the model", bool):
        phases.enter("setup", 0)
        start_watchdog("auto", None, context)  # the job's own would watch only the leaders
    group, error = ModelGroup(context, config), None
    if group.is_lead:
        try:
            with group.leads.fail_together("opening the model"):  # one group may fail alone
                predictor = group.open(args.checkpoint, args.backend, options)
            yield predictor, group.leads
        except MpidlError as caught:
            if not caught.agreed:  # the other leaders have not seen it, so abort the job
                raise
            error = caught
        group.end()
    else:
        with StopRequest.installed(signal.SIGINT):  # the leader decides when to stop
            group.follow()
        yield None
    context.raise_on_all(error, "using the model")


def _formats() -> Iterable[str]:
    from mpidl.importers.formats import IMPORTERS

    return IMPORTERS


class ReadingOptions(OptionGroup, frozen=True):
    """Options for reading raw files, including the options of each file format.

    Attributes:
        label: A label field or column of a table; may be given several times.
        features: A feature field; may be given several times (default: inferred). In HDF5 files,
            features and labels may be paths with * or a table's {COLUMN}, or end in a member.
        real_labels: Treat integer labels as regression targets instead of classes.
        format: File format (default: inferred from the suffix).
        words: Set the type or role of a column or array, as in "price=number soil=category". TYPE
            is number, class, category (or categorical, word), date, id, text, drop, feature, label,
            series (identifies a time series) or time (orders its rows). Also accepts a plan.toml
            written by 'mpidl look --write'.
        rename: Rename a column, as in "Druck=pressure Débit=flow". All files of a dataset, and all
            inputs of a trained model, must use the same names.
        time_format: The strptime format of a time column, as in "date=%d.%m.%Y %H:%M", or
            "date=excel" for Excel's day numbers.
        axes: Axis names of the arrays, as in time,level,y,x, or u=time,y,x for one array.
        channels_first: Images are (channels, height, width): transpose them to (height, width,
            channels).
        channels_last: Images are (height, width, channels), even if their shape suggests otherwise.
        by_position: Take arrays and paired files as they are stored and given. By default, they
            are compared by their coordinates and names, and aligned if only their order differs.
        formats: The format-specific options that were given.
    """

    AT_MOST_ONE = ("channels_first", "channels_last")
    HIDDEN = ("formats",)
    FORMATS: ClassVar[tuple[str, ...]] = ()  # those whose options get a flag; empty for all

    label: Annotated[tuple[str, ...], Flag(metavar="NAME")] = ()
    features: Annotated[tuple[str, ...], Flag("--feature", metavar="NAME")] = ()
    real_labels: bool = False
    format: Annotated[str | None, OneOf(_formats())] = None
    words: Annotated[tuple[str, ...], Flag("--read", metavar="NAME=TYPE")] = ()
    rename: Annotated[tuple[str, ...], Flag(metavar="OLD=NEW")] = ()
    time_format: Annotated[tuple[str, ...], Flag(metavar="NAME=FORMAT")] = ()
    axes: Annotated[tuple[str, ...], Flag(metavar="AXIS,AXIS")] = ()
    missing_value: MissingValues = ()
    same_unit: SameUnits = ()
    channels_first: bool = False
    channels_last: bool = False
    by_position: bool = False
    formats: dict[str, Any] = {}  # noqa: RUF012 (msgspec copies it)

    @classmethod
    def add_arguments(cls, parser: Any) -> None:
        super().add_arguments(parser)
        _add_format_options(parser, _format_options(cls.FORMATS))

    @classmethod
    def take(cls, given: Mapping[str, Any]) -> Self:
        values = {name: given[name] for name in _format_options(cls.FORMATS)}
        formats = {name: value for name, value in values.items() if value not in (None, [])}
        formats |= {"tokenizer": str(formats["tokenizer"])} if "tokenizer" in formats else {}
        return super().take({**given, "formats": formats})

    def for_source(self) -> dict[str, Any]:
        """Return the options as keyword arguments for `open_source`."""
        from mpidl.data.schema.plan import OPEN
        from mpidl.data.schema.plan_options import read_same_units, read_words

        channels = "first" if self.channels_first else "last" if self.channels_last else None
        plan = read_words(self.words, self.axes, self.missing_value, self.rename, self.time_format)
        plan = plan.with_words(read_same_units(self.same_unit))
        given = {
            "label": self.label,
            "features": self.features,
            "real_labels": self.real_labels,
            "format": self.format,
            "channels": channels,
            "by_position": self.by_position,
            "plan": plan if plan != OPEN else None,
        }
        return {name: value for name, value in given.items() if value} | self.formats


class InPlaceOptions(ReadingOptions, frozen=True):
    """The options of `ReadingOptions` for the formats that can be read in place."""

    FORMATS = ("hdf5", "netcdf")


class RecordFlags(OptionGroup, frozen=True):
    """The options of `ReadingOptions` that apply to records.

    Attributes:
        words: Make a field an id of the output, as in "doc=id", or ignore it: "doc_id=drop".
        formats: The options of CSV and JSON files that were given.
    """

    HIDDEN = ("formats",)

    words: Annotated[tuple[str, ...], Flag("--read", metavar="NAME=TYPE")] = ()
    formats: dict[str, Any] = {}  # noqa: RUF012 (msgspec copies it)

    @classmethod
    def add_arguments(cls, parser: Any) -> None:
        super().add_arguments(parser)
        _add_format_options(parser, _record_options())
        parser.set_defaults(text="", encoding="")

    @classmethod
    def take(cls, given: Mapping[str, Any]) -> Self:
        formats = {
            name: given[name] for name in _record_options() if given[name] not in (None, [], "")
        }
        return super().take({**given, "formats": formats})

    def for_source(self) -> dict[str, Any]:
        """Return the options of `RecordFiles`."""
        return ReadingOptions(words=self.words, formats=self.formats).for_source()


def _record_options() -> dict[str, tuple[Any, str]]:
    from mpidl.importers.formats import IMPORTERS

    section = IMPORTERS.options("csv")
    return {key: (kind, documented(section)[key]) for key, kind in section.keys().items()}


def _add_format_options(parser: Any, described: Mapping[str, tuple[Any, str]]) -> None:
    for name, (kind, text) in described.items():
        optional = kind if get_origin(kind) is tuple else kind | None
        names, options = describe_argument(
            FieldInfo(name, name, kind, default=None), optional, text
        )
        # `ModelFlags` has added --tokenizer, if the command has both groups.
        if name != "tokenizer" or "--tokenizer" not in parser._option_string_actions:
            parser.add_argument(*names, **options)


def _format_options(formats: Sequence[str]) -> dict[str, tuple[Any, str]]:
    """Return the (type, help text) of every format-specific option, by name."""
    from mpidl.importers.formats import IMPORTERS

    options: dict[str, tuple[Any, str]] = {}
    for name in formats or IMPORTERS:
        section = IMPORTERS.options(name)
        docs = documented(section)
        for key, kind in section.keys().items():
            help_text = f"{name}: {as_help(docs[key])}"
            if key in options:  # formats that share an option mean the same by it
                help_text = f"{name}, {options[key][1]}"
            options[key] = kind, help_text
    return options


def check_several(command: str, size: int) -> None:
    """Raise `ConfigError` if a command that measures collectives runs on a single rank."""
    if size < 2:
        remedy = "start it with mpirun -n 2 or more"
        raise ConfigError("collectives need at least two ranks", where=command, remedy=remedy)


def check_alone(command: str) -> None:
    """Raise `ConfigError` if a single-process command was launched on several ranks."""
    if launcher.size() > 1:
        raise ConfigError(
            f"must run as a single process, but {launcher.size()} were started",
            where=command,
            remedy="start it without mpirun or srun",
        )


MAX_LINE = 1000  # characters of a value in cluster.toml


def _read_container(text: str) -> str:
    if not text.isprintable() or len(text) > MAX_LINE:
        raise argparse.ArgumentTypeError(f"expected one line of at most {MAX_LINE} characters")
    return text


ContainerCommand = Annotated[str | None, Flag(read=_read_container, metavar="COMMAND")]
