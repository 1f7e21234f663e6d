"""Options that several commands share; choices and help come from the registries."""

from __future__ import annotations

import argparse
import signal
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, Protocol, Self

from msgspec.structs import FieldInfo

from mpidl.cli.command import Flag, OptionGroup, Positional, describe_argument
from mpidl.comm import launcher
from mpidl.environment import BACKENDS
from mpidl.errors import ConfigError, MpidlError
from mpidl.options import LARGEST, OneOf, documented

if TYPE_CHECKING:
    from mpidl.comm.context import Context
    from mpidl.inference.predict import Predictor

    Opened = tuple[Predictor, Context]


def whole(least: int, most: int = LARGEST) -> Callable[[str], int]:
    """Reads whole numbers within limits, for `Flag.read`: others end with exit status 2."""

    def read(text: str) -> int:
        if not text.isdecimal() or not least <= int(text[:20]) <= most:
            limits = f"of at least {least}" if most == LARGEST else f"from {least} to {most}"
            raise argparse.ArgumentTypeError(f"{text!r} is not a whole number {limits}")
        return int(text)

    return read


SEVERAL = "may be given several times"
Checkpoint = Annotated[
    Path,
    Positional(text="a checkpoint file, or the output folder of a run (its best checkpoint)"),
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
        text="test the job: let ranks fail on purpose, as in "
        '"kill:2@step=50 hang:1@evaluate slow:3x5 full:checkpoint" (docs/how-to/resuming.md)',
    ),
]
Recipients = Annotated[
    tuple[str, ...],
    Flag(
        metavar="RECIPIENT",
        text="seal what is written for a recipient: an identity of MPIDL_KEYS, or the path of a "
        f"sealing certificate; {SEVERAL}",
    ),
]
Plaintext = Annotated[bool, Flag(text="write unencrypted results even if an input is encrypted")]
DatasetArguments = Annotated[
    tuple[str, ...],
    Flag(
        "--arg",
        metavar="KEY=VALUE",
        text=f"a keyword argument of a dataset data.py:NAME, as in split=test; {SEVERAL}",
    ),
]
ModelRanks = Annotated[
    str,
    Flag(
        metavar="AXIS=RANKS,...",
        text="ranks that have one model together, for models that are too large for one, such as "
        "tensor=2 or pipeline=4 (docs/how-to/large-models.md)",
    ),
]
SignerName = Annotated[
    str | None,
    Flag(
        "--identity",
        metavar="NAME",
        text="who signs: a folder in MPIDL_KEYS, or the PEM file of a private key (default: "
        "security.identity in the file that MPIDL_SECURITY names, else the job, else you)",
    ),
]
TrustedFiles = Annotated[
    tuple[str, ...],
    Flag(
        "--trusted",
        metavar="FILE",
        text="'site', for all in the site who may sign, or a PEM file of a public key, another "
        f"root certificate or its revocation list; {SEVERAL} (default: security.trusted in the "
        "file that MPIDL_SECURITY names, else 'site')",
    ),
]
BackendName = Annotated[
    str,
    OneOf(BACKENDS),
    Flag(text="where to compute (default: auto, a GPU where there is one)"),
]
MissingValues = Annotated[
    tuple[str, ...],
    Flag(
        metavar="VALUE",
        text="a cell or number that stands for no value, as in -999 or, in one column, rain=-999",
    ),
]
Missing = Annotated[
    Literal["refuse", "mean"],
    Flag(
        text="features may lack values (empty cells, NaN, fill values): models take the mean of "
        "their column or channel instead (default: refuse)"
    ),
]


def read_dataset_arguments(texts: Iterable[str]) -> dict[str, Any]:
    """Return the values of --arg by their keys.

    Raises:
        ConfigError: A text is not KEY=VALUE.
    """
    from mpidl.config.load import read_value

    arguments = {}
    for text in texts:
        key, separator, value = text.partition("=")
        if not (key and separator):
            what = f"--arg expects KEY=VALUE, got {text!r}"
            raise ConfigError(what, option="--arg", remedy="write --arg split=test")
        arguments[key] = read_value(value)
    return arguments


class ModelOptions(Protocol):
    """Options of a command that uses a model."""

    @property
    def checkpoint(self) -> Path:
        """The model."""

    @property
    def backend(self) -> str:
        """Where it is computed."""

    @property
    def parallel(self) -> str:
        """Ranks that have one model together."""


def open_together(args: ModelOptions, context: Context) -> tuple[Predictor, Context]:
    """The model of a command in which all ranks do the same; options as of `opened_model`.

    Returns:
        This rank's part of the model, or all of it, and the ranks that divide the data. Collective.
    """
    from mpidl.inference.divided import DividedPredictor
    from mpidl.inference.model_group import read_sizes
    from mpidl.inference.predict import Predictor
    from mpidl.parallel.ranks import Division

    if not args.parallel:
        return Predictor(args.checkpoint, context, backend=args.backend), context
    with context.fail_together("reading the command line"):
        config = read_sizes(args.parallel)
    division = Division.of(config, context)
    predictor = DividedPredictor(args.checkpoint, context, args.backend, division)
    return predictor, division.data_ranks


@contextmanager
def opened_model(args: ModelOptions, context: Context) -> Iterator[Opened | None]:
    """The model of a command with `checkpoint`, --backend and --parallel. Collective.

    Gives the predictor, and the ranks that use it; None on ranks that only help them, which have
    done so until the end.
    """
    from mpidl.comm.signals import StopRequest
    from mpidl.inference.model_group import ModelGroup, read_sizes
    from mpidl.inference.predict import Predictor

    if not args.parallel:
        yield Predictor(args.checkpoint, context, backend=args.backend), context
        return
    with context.fail_together("reading the command line"):
        config = read_sizes(args.parallel)
    group, error = ModelGroup(context, config), None
    if group.is_lead:
        try:
            with group.leads.fail_together("opening the model"):  # one group may fail alone
                predictor = group.open(args.checkpoint, args.backend)
            yield predictor, group.leads
        except MpidlError as caught:
            if not caught.agreed:  # the other leads know nothing of it: it ends the job
                raise
            error = caught
        group.end()
    else:
        with StopRequest.installed(signal.SIGINT):  # the lead says when to stop
            group.follow()
        yield None
    context.raise_on_all(error, "using the model")


def _formats() -> Iterable[str]:
    from mpidl.data.formats import IMPORTERS

    return IMPORTERS


class ReadingOptions(OptionGroup, frozen=True):
    """How raw files are read, with the options of each format.

    Attributes:
        label: A label field or column of a table; may be given several times.
        features: A feature field; may be given several times (default: inferred).
        real_labels: Whole numbers in labels are amounts, for a regression, and not classes.
        format: The format of the files (default: by their suffix).
        words: What a column or array is: number, class, word, date, id, text, drop, feature, label,
            series (tells series apart) or time (orders them), as in "price=number station=series";
            or a file plan.toml of 'mpidl look --write'.
        rename: Another name for a column, as in "Druck=pressure Débit=flow": files of one data set,
            and those given to a trained model, need the same names.
        axes: What the axes of arrays are, as in time,level,y,x or, of one, u=time,y,x.
        channels_first: Images are (channels, height, width): transpose them to (height, width,
            channels).
        channels_last: Images are (height, width, channels), even where it does not seem so.
        formats: Options of single formats, where they are given.
    """

    AT_MOST_ONE = ("channels_first", "channels_last")
    HIDDEN = ("formats",)

    label: Annotated[tuple[str, ...], Flag(metavar="NAME")] = ()
    features: Annotated[tuple[str, ...], Flag("--feature", metavar="NAME")] = ()
    real_labels: bool = False
    format: Annotated[str | None, OneOf(_formats())] = None
    words: Annotated[tuple[str, ...], Flag("--read", metavar="NAME=WORD")] = ()
    rename: Annotated[tuple[str, ...], Flag(metavar="OLD=NEW")] = ()
    axes: Annotated[tuple[str, ...], Flag(metavar="AXIS,AXIS")] = ()
    missing_value: MissingValues = ()
    channels_first: bool = False
    channels_last: bool = False
    formats: dict[str, Any] = {}  # noqa: RUF012 (msgspec copies it)

    @classmethod
    def add_arguments(cls, parser: Any) -> None:
        """See `OptionGroup`."""
        super().add_arguments(parser)
        for name, (kind, text) in _format_options().items():
            field = FieldInfo(name, name, kind, default=None)
            names, options = describe_argument(field, kind | None, text)
            parser.add_argument(*names, **options)

    @classmethod
    def take(cls, given: Mapping[str, Any]) -> Self:
        """See `OptionGroup`."""
        found = {name: given[name] for name in _format_options()}
        formats = {name: value for name, value in found.items() if value is not None}
        return super().take({**given, "formats": formats})

    def for_source(self) -> dict[str, Any]:
        """The keyword arguments of `open_source` that the command line gives."""
        from mpidl.data.schema.plan import OPEN
        from mpidl.data.schema.plan_options import read_words

        channels = "first" if self.channels_first else "last" if self.channels_last else None
        plan = read_words(self.words, self.axes, self.missing_value, self.rename)
        given = {
            "label": self.label,
            "features": self.features,
            "real_labels": self.real_labels,
            "format": self.format,
            "channels": channels,
            "plan": plan if plan != OPEN else None,
        }
        return {name: value for name, value in given.items() if value} | self.formats


def _format_options() -> dict[str, tuple[Any, str]]:
    """The options of all formats: name -> (type, help)."""
    from mpidl.data.formats import IMPORTERS

    found: dict[str, tuple[Any, str]] = {}
    for name in IMPORTERS:
        section = IMPORTERS.options(name)
        texts = documented(section)
        for key, kind in section.keys().items():
            about = f"{name}: {texts[key][:1].lower()}{texts[key][1:].rstrip('.')}"
            if key in found:  # formats that share an option mean the same by it
                about = f"{name}, {found[key][1]}"
            found[key] = kind, about
    return found


def check_alone(command: str) -> None:
    """Refuse to run a command of one process as the ranks of a job.

    Raises:
        ConfigError: A launcher has started several.
    """
    if launcher.size() > 1:
        raise ConfigError(
            f"is for one process, but {launcher.size()} were started",
            where=command,
            remedy="start it without mpirun or srun",
        )
