"""The behaviors in which one default cannot serve two releases, and that `MPIDL_COMPAT` selects.

This is the only module that reads the variable. The table on the compatibility page is generated
from it. The table is complete: new behavior needs an option, or an entry in mpidl.config.defaults.
"""

from __future__ import annotations

from dataclasses import dataclass

from mpidl.environment import COMPAT
from mpidl.log import logger


def _selected_releases() -> list[str]:
    return COMPAT.value.split("+")


@dataclass(frozen=True)
class Difference:
    """A behavior of an earlier release that is no longer the default.

    Attributes:
        release: The value of `MPIDL_COMPAT` that restores the behavior.
        program: Completes "a program that ...".
        default: What happens by default.
        earlier: What happens if the behavior is restored.
    """

    release: str
    program: str
    default: str
    earlier: str

    @property
    def is_restored(self) -> bool:
        return self.release in _selected_releases()

    @property
    def needs_warning(self) -> bool:
        """Whether the program may expect the earlier behavior, but gets the default."""
        not_earlier = COMPAT.choices[COMPAT.choices.index(self.release) :]
        return _selected_releases()[-1] not in not_earlier

    @property
    def remedy(self) -> str:
        return f"with MPIDL_COMPAT={self.release}, {self.earlier}".replace("`", "")

    @property
    def message(self) -> str:
        return f"{self.default.replace('`', '')}; {self.remedy}"

    def warn(self, where: str) -> None:
        """Log that the default applies, unless the program has named a later release."""
        if self.needs_warning:
            logger.warning(f"{where}: {self.message}")


LOADER_POSITION = Difference(
    "0.4.0",
    "passes its shared loader to `State`, and skips finished batches itself or calls `restore()` "
    "after a bad batch",
    "the loader's position is restored, so batches are skipped twice or the bad one is repeated",
    "the loader starts at the first batch, or continues",
)
LOADER_STATE = Difference(
    "0.4.0",
    "has a loader whose `state_dict` changes in each batch, but holds no position",
    "`state.iterate` repeats batches, and warns only if the loader has a length",
    "the epoch is replayed",
)
LOADER_SEEDS = Difference(
    "0.4.0",
    "seeds only NumPy or `random` before a pass over a shared loader",
    "each sample gets its own seed",
    "the program's seed applies",
)
GENERATION = Difference(
    "0.4.0",
    "runs `generate` on a transformers run",
    "`--seed` gives another text, which keeps the space before the `--stop` string",
    "the text is that of 0.4.0 on CPUs, and a chat template needs `--chat`",
)
PROMPT_LINES = Difference(
    "0.4.0",
    "gives `generate --prompts` plain lines in a `.csv`, `.tsv`, `.json` or `.jsonl` file",
    "lines that look like records are read as such; a single word in the first line is a header",
    "each line is a prompt",
)
PACKED_INDEX = Difference(
    "0.5.0",
    "runs `mpidl index` on values with `scale_factor` or `add_offset`",
    "readers of this index get unpacked values",
    "they get the stored values, as with `--no-unpack`",
)
PACKED_SHARDS = Difference(
    "0.5.0",
    "runs `mpidl shard` on 8-bit or 16-bit values with a float64 scale",
    "the unpacked values are stored as float32",
    "they are stored as float64",
)
NUMBERED_SERIES = Difference(
    "0.5.0",
    "runs `mpidl shard --frames` on a table sorted by time and then by a numeric column",
    "it needs `--read NAME=series` or `NAME=time`, unless a name such as `station` decides",
    "the column identifies series",
)
ASYNCHRONOUS_RATES = Difference(
    "0.5.0",
    "trains asynchronously with Adam, with momentum on a server, or with Hogwild! on several nodes",
    "updates are corrected so that the learning rate of `allreduce` fits",
    "they are not corrected",
)
SHARDS_RESTART = Difference(
    "0.5.0",
    "leaves a loop over `Shards(shuffle=False)` early",
    "the loop after an unfinished one starts at the first batch",
    "it continues the epoch",
)
SHARDS_ORDER = Difference(
    "0.5.0",
    "depends on the exact batches of `Shards`",
    "large datasets are shuffled in windows, and the last batch is divided evenly (no warning)",
    "the batches are those of 0.5.0",
)
PROCESS_GROUP = Difference(
    "0.5.0",
    "uses `State` or `Shards` in a PyTorch process group without MPI",
    "all processes of the group share the work, so each must take part",
    "each process works alone",
)
BACKGROUND_COMMITS = Difference(
    "0.5.0",
    "lists the folder of `State.loop` directly after a periodic commit",
    "a file above 1 MiB appears later, though before any `restore` (no warning)",
    "the loop waits for the file",
)
UNRESTORED_COMMITS = Difference(
    "0.5.0",
    "commits to a used folder without `restore`",
    "the earlier checkpoints are kept as `*.superseded`",
    "a commit replaces the file of its step",
)
RUN_RECORDS = Difference(
    "0.5.0",
    "shares checkpoints, or a `--checkpoints` pattern, between runs or the tasks of a job array",
    "a hidden record beside the checkpoints makes a new run resume from them, or rejects it",
    "there is no such record or lock, and a new run directory starts without `--restart-args`",
)
EXCEPTION_RESTARTS = Difference(
    "0.5.0",
    "is submitted, and exits with an error after a checkpoint",
    "the job starts again, since the error may be transient",
    "it ends",
)
SHUTDOWN = Difference(
    "0.5.0",
    "keeps running after `mpidl launch` got SIGTERM",
    "the ranks are killed after `--shutdown-timeout`",
    "only a second signal kills them",
)
TERMINAL = Difference(
    "0.5.0",
    "opens `/dev/tty` under `mpidl launch`",
    "all ranks have the launcher's standard streams, but no controlling terminal",
    "they have the terminal, and only rank 0 has stdin",
)
RECORD_ROWS = Difference(
    "0.5.0",
    "reads records from a CSV file",
    "a numeric first row is a sample, and comments and confirmed totals are skipped",
    "the first row is the header, and all others are samples",
)
RECORD_FIELDS = Difference(
    "0.5.0",
    "reads records with several id fields, or with Alpaca's fields beside `text`",
    "all id fields follow the outputs, and presets apply",
    "only one field is the id, and presets need `--template`",
)
BATCH_WATCHDOG = Difference(
    "0.5.0",
    "runs batch inference in which one batch takes minutes",
    "the watchdog ends the job, unless `MPIDL_WATCHDOG` allows that time",
    "the job starts no watchdog",
)
PADDLE_RANKS = Difference(
    "0.5.0",
    "imports Paddle, and splits each batch between the ranks itself",
    "after `fleet.init` or `init_parallel_env`, Paddle's sampler splits the data too (no warning)",
    "these calls leave Paddle unchanged",
)
REPEATED_NAME = Difference(
    "0.6.0",
    "reads concatenated CSV files whose only column is text",
    "a text that equals the name of its column is a sample",
    "it is skipped as a repeated header",
)
NEWEST_FILE = Difference(
    "0.6.0",
    "uses `--checkpoints` with a wildcard folder, with files of several kinds, or beside its own "
    "`--resume`",
    "a restart gets its own run's newest file with an optimizer, changed arguments in a new "
    "`--run-dir` start afresh, and a script with a changed argument fails unless it trains",
    "every run continues from the newest matching file",
)
PLATEAU_EVALUATIONS = Difference(
    "0.6.0",
    "combines the plateau schedule with `train.validate_every`",
    "the schedule counts all evaluations, so it lowers the learning rate sooner",
    "it counts only those after an epoch",
)
ROUNDED_MICRO_BATCHES = Difference(
    "0.6.0",
    "sets `train.micro_batches` to a count that the ranks do not divide",
    "the count is rounded up, which changes batch norm and losses that compare samples",
    "each rank runs one pass, as with `train.round_micro_batches = false`",
)
FIT_AXES = Difference(
    "0.6.0",
    "calls `fit` on a dataset with named axes, such as (time, lat, lon)",
    "the names decide `data.layout`, unless a module fails with that layout",
    "the sizes of the axes decide it",
)
FIT_ONE_HOT = Difference(
    "0.6.0",
    "calls `fit` on an index with one-hot labels",
    "the task is classification, and `predict` returns classes",
    "the task is regression, and it returns vectors",
)
TRAJECTORY_WINDOWS = Difference(
    "0.6.0",
    "runs `mpidl shard --frames` on samples that have a time axis",
    "windows are cut from the time steps within each sample",
    "a window holds consecutive samples",
)

DIFFERENCES = tuple(value for value in globals().values() if isinstance(value, Difference))
