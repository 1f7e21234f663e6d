"""The exception hierarchy. Each error states the problem, its location and a remedy."""

from __future__ import annotations

import difflib
import errno
import os
import re
from collections.abc import Iterable, Iterator
from enum import StrEnum, auto
from traceback import walk_tb
from typing import Literal, NamedTuple, Self, TypeVar

import msgspec

from mpidl.base.installed import locate_pages
from mpidl.base.messages import MessageText, SettingName

# Raised by msgspec for malformed, mistyped or too deeply nested input
UNDECODABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
STOPPED = 75  # exit status of a job that a signal has stopped, after saving
OUTAGE = 74  # exit status with which ranks report a file system error to their supervisor
LOST = 76  # exit status of a job that timed out waiting for a rank


class Reason(StrEnum):
    """The causes on which mpidl's own code acts when it catches an error."""

    FAILED_PASS = auto()  # a module has failed in a test pass on training samples
    MADE_UP_VALUES = auto()  # it has failed on made-up samples
    UNSUITABLE_OUTPUTS = auto()  # it has returned something that this interface cannot use
    NO_PREDICTION = auto()  # its outputs are valid, but none fits the label
    NO_DATASET = auto()  # an HDF5 file lacks a dataset
    FAILED_SELF_TEST = auto()  # a GPU kernel that the work needs has failed its test
    BAD_SAMPLE = auto()  # the error names the sample that has caused it


class MpidlError(Exception):
    """Base of all errors that mpidl raises on purpose.

    The wording of a message can change between releases. Programs should test the type and the
    fields `setting`, `file`, `column` and `option`, each of which is "" if it does not apply.

    Args:
        what: The problem in one sentence.
        where: Prefix of the printed message, such as a layer or tensor. By default the first of
            `setting`, `file` and `option` that is given.
        remedy: What the user can do about the problem.
        agreed: Every rank raises this error, so that rank 0 alone needs to print it.
        setting: Dotted name of the setting concerned, such as "train.epochs".
        file: Path of the file or directory concerned; stored as a string. Several inputs are
            joined by ", "; data in memory has the name of its argument, such as "x".
        column: Name of the column or dataset field concerned.
        option: Command-line option concerned, such as "--split".

    Attributes:
        rank: The rank that failed, if its error was sent to all ranks; `where` begins with it.
        location: `where` without the rank.
    """

    _error_reason: Reason | None = None  # see `with_reason`
    _errno: int | None = None  # the `find_errno` of a copy, which lacks the original's causes

    def __init__(
        self,
        what: str,
        *,
        where: str | None = None,
        remedy: str = "",
        agreed: bool = False,
        setting: str = "",
        file: str | os.PathLike[str] = "",
        column: str = "",
        option: str = "",
    ) -> None:
        super().__init__(what)
        self.what = what
        self.remedy = remedy and locate_pages(remedy)
        self.agreed = agreed
        self.setting = setting
        self.file = str(file)
        self.column = column
        self.option = option
        self.rank: int | None = None
        self.location = (setting or self.file or option) if where is None else where

    @property
    def where(self) -> str:
        """Return the location prefix of the message, including the rank if that is known."""
        if self.rank is None:
            return self.location
        return f"rank {self.rank}, {self.location}" if self.location else f"rank {self.rank}"

    @where.setter
    def where(self, where: str) -> None:
        self.rank, self.location = None, where

    def replace(
        self,
        *,
        what: str = "",
        where: str = "",
        remedy: str = "",
        agreed: bool | None = None,
        setting: str = "",
        file: str | os.PathLike[str] = "",
        column: str = "",
        option: str = "",
    ) -> Self:
        """Return a copy of this error with some fields replaced. The copy can always be pickled.

        `where` replaces the whole prefix, including the rank. A new `setting`, `file` or `option`
        becomes the prefix only if the error has no location yet.
        """
        copy = type(self)(
            what or self.what,
            where=where or self.location or setting or str(file) or option,
            remedy=remedy or self.remedy,
            agreed=self.agreed if agreed is None else agreed,
        )
        # The constructor of a custom subclass may accept only the four arguments above.
        copy.setting, copy.file = setting or self.setting, str(file) or self.file
        copy.column, copy.option = column or self.column, option or self.option
        copy._errno = find_errno(self) or None
        copy._error_reason = self._error_reason
        return copy.with_rank(None if where else self.rank)

    def with_rank(self, rank: int | None) -> Self:
        """Set the rank that the message names, and return this error."""
        self.rank = rank
        return self

    def __str__(self) -> str:
        """Return the location and the problem, with the remedy on a second line."""
        head = f"{self.where}: {self.what}" if self.where else str(self.what)
        return f"{head}\n  what to do: {self.remedy}" if self.remedy else head


Error = TypeVar("Error", bound=MpidlError)


def with_reason(reason: Reason, error: Error) -> Error:
    """Give an error a reason, which its copies and the other ranks get too, and return it."""
    error._error_reason = reason
    return error


def find_reason(error: MpidlError) -> Reason | None:
    """Return the reason of an error. Code must test this, and never the wording of a message."""
    return error._error_reason


class ConfigError(MpidlError):
    """The configuration file or a command-line override is wrong."""


class DryRunError(ConfigError):
    """A module has raised an exception in its test passes. It may work on another device."""


class FrozenWeightsError(ConfigError):
    """A module needs its frozen parameters to be writable or in float32. A run handles this."""


class DataError(MpidlError):
    """A dataset, shard or sample is invalid."""


class UnreadableError(DataError):
    """A file cannot be read now: locked, no permission, an I/O error. It may be intact."""


class CheckpointError(MpidlError):
    """A checkpoint cannot be written, found or trusted."""


class RunLockError(CheckpointError):
    """Another job holds the lock of a run directory, or has taken it over."""


class NumericsError(MpidlError):
    """A loss, gradient or parameter is not finite."""


class CollectiveError(MpidlError):
    """A collective operation was called with arguments that cannot work."""


class RankLostError(MpidlError):
    """Other ranks of the job have died, or were stopped for too long."""


class BackendError(MpidlError):
    """The compute backend cannot do what was asked of it."""


class MissedCollectiveError(BackendError):
    """A rank cannot join a collective in which others wait, so it cannot notify them either."""


class ShapeError(MpidlError):
    """Shapes do not match. The message names the layer and both shapes."""


class SecurityError(MpidlError):
    """A signature, certificate, audit log or permission check failed."""


class ExpiredError(SecurityError):
    """A certificate has expired or was revoked."""


class PlatformError(MpidlError):
    """MPI, HDF5, or another part of the machine is missing or unusable."""


# Linux-specific code without a POSIX name, returned by NFS mounts without locking.
ENOTSUPP = 524
_LOCKS = (
    "close the program that holds a lock on it; if the file system has no working locks, set "
    "HDF5_USE_FILE_LOCKING=FALSE in the environment of the job, or ask for a mount with locks "
    "(Lustre: -o flock)"
)
_PERMISSION = (
    "check the permissions of that path and of its folders; "
    "on AFS or a Kerberos mount renew your ticket"
)
_SERVER = (
    "the file system or its server has a problem: look at its state "
    "(dmesg, the site's status page), then start again"
)
_NETWORK = "the connection to the file server is broken: wait until it is back, then start again"
_REPLACED = "the file was replaced, or its server restarted, while it was open: start again"


class OsFailure(NamedTuple):
    """What an error number of the operating system means. None shows that a file is damaged.

    Attributes:
        kind: "outage" often passes, and is retried. "access" needs a person or a new process.
            "request" concerns the path or another argument of the call.
    """

    kind: Literal["outage", "access", "request"]
    remedy: str


# The sources are listed in docs/reference/nodes.md.
OS_FAILURES = {
    errno.EIO: OsFailure("outage", _SERVER),  # Lustre, CephFS, and soft mounts of NFS
    errno.EREMOTEIO: OsFailure("outage", _SERVER),  # BeeGFS
    errno.ESTALE: OsFailure("outage", _REPLACED),  # NFS; GPFS after a forced unmount
    errno.ETIMEDOUT: OsFailure("outage", _NETWORK),  # Lustre, BeeGFS, NFS
    errno.ESHUTDOWN: OsFailure("outage", _NETWORK),  # an evicted client of Lustre or CephFS
    errno.ECOMM: OsFailure("outage", _NETWORK),  # BeeGFS
    errno.ENOTCONN: OsFailure("outage", _NETWORK),  # FUSE without its daemon
    errno.EHOSTDOWN: OsFailure("outage", _NETWORK),
    errno.EHOSTUNREACH: OsFailure("outage", _NETWORK),
    errno.ENOSPC: OsFailure("outage", "free space on that file system, or choose another place"),
    errno.EDQUOT: OsFailure(
        "outage", "your quota is used up: delete files, or choose another place"
    ),
    errno.EACCES: OsFailure("access", _PERMISSION),  # also an evicted client of CephFS
    errno.EPERM: OsFailure("access", _PERMISSION),
    errno.ENOKEY: OsFailure("access", _PERMISSION),
    errno.EKEYEXPIRED: OsFailure("access", _PERMISSION),
    errno.EAGAIN: OsFailure("access", _LOCKS),
    errno.ENOLCK: OsFailure("access", _LOCKS),
    errno.EDEADLK: OsFailure("access", _LOCKS),
    errno.EOPNOTSUPP: OsFailure("access", _LOCKS),
    ENOTSUPP: OsFailure("access", _LOCKS),
    errno.ENXIO: OsFailure("access", _SERVER),
    errno.ENODEV: OsFailure("access", _SERVER),
    errno.ECONNREFUSED: OsFailure("access", _NETWORK),
    errno.ECONNRESET: OsFailure("access", _NETWORK),
    errno.ENETUNREACH: OsFailure("access", _NETWORK),
    errno.EMFILE: OsFailure("access", "raise the limit of open files (ulimit -n)"),
    errno.ENFILE: OsFailure(
        "access",
        "this machine has too many open files: close programs, or ask for a higher fs.file-max",
    ),
    errno.ENOMEM: OsFailure("access", "this machine is out of memory: use fewer ranks per node"),
    errno.EBUSY: OsFailure("access", "another program uses it: start again when it is free"),
    errno.EINTR: OsFailure("access", "start again"),
    errno.EFBIG: OsFailure("access", "the file-size limit of this session is reached (ulimit -f)"),
    errno.EROFS: OsFailure("access", "that file system is read-only: choose another place"),
    errno.ENOENT: OsFailure("request", "check the path"),  # also GPFS after a forced unmount
    errno.ENOTDIR: OsFailure(
        "request", "a part of that path is a file, not a folder: check the path"
    ),
    errno.EISDIR: OsFailure("request", "that path is a folder: name a file"),
    errno.ENAMETOOLONG: OsFailure("request", "choose a shorter path"),
    errno.ELOOP: OsFailure("request", "the path has a symbolic link loop: check the path"),
    errno.EINVAL: OsFailure("request", "check the path and the file system"),
}
_UNLISTED = OsFailure("access", "check the path and the file system")
OUTAGE_CODES = tuple(code for code, failure in OS_FAILURES.items() if failure.kind == "outage")


def as_unicode(text: str) -> str:
    """Escape lone surrogates, which occur in file names that are not valid UTF-8."""
    return text.encode("utf-8", "backslashreplace").decode()


FEWER_SAMPLES = MessageText(
    "lower ",
    SettingName("train.global_batch"),
    " or data.window_bytes, raise train.micro_batches, or use more nodes",
)
_SMALLER_MODEL = (
    "choose a smaller model in [model], or shard it over more nodes with sync.strategy = 'zero', "
    "or a section [parallel]"
)
_SMALLER_PASSES = (
    "lower the batch size (--batch-size), or use shorter inputs; if the weights take most of the "
    "memory, shard them with --parallel (docs/reference/large-models.md)"
)
MEMORY = {  # substring of the activity -> remedy for running out of memory
    **dict.fromkeys(("predicting", "prediction", "generating", "for inference"), _SMALLER_PASSES),
    **dict.fromkeys(("mpidl predict", "mpidl generate", "mpidl evaluate"), _SMALLER_PASSES),
    **dict.fromkeys(("the model", "constructing the module"), _SMALLER_MODEL),
    "trying the module": f"{_SMALLER_MODEL}; if the samples are large, raise train.micro_batches",
    "the optimizer": "shard its state with sync.strategy = 'zero', or choose a smaller model",
    "mpidl train": MessageText(
        FEWER_SAMPLES, "; if the model takes most of the memory, set sync.strategy = 'zero'"
    ),
    "configuration": "check that this is the right file",
    "opening": "check that this is the right file; convert a large table to Parquet",
}


def is_memory_error(error: BaseException | None) -> bool:
    """Recognize the errors of NumPy, of CuPy, and of PyTorch on GPUs and on CPUs."""
    # The GPU's runtime and libraries also allocate memory, outside of PyTorch's allocator.
    texts = (
        r"DefaultCPUAllocator|(CUDA|HIP) error: out of memory|_STATUS_ALLOC_FAILED"
        r"|miopenStatusAllocFailed|_ERROR_OUT_OF_DEVICE_MEMORY"
    )
    is_torch = isinstance(error, RuntimeError) and bool(re.search(texts, str(error)))
    return isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError" or is_torch


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return whether `error` is an out-of-memory error, or was caused by one."""
    while error is not None and not is_memory_error(error):
        error = error.__cause__ or error.__context__
    return error is not None


def wrap(error: Exception, activity: str) -> MpidlError:
    """Convert any exception to an MpidlError; an MpidlError is returned unchanged.

    Args:
        activity: The failed operation, such as "reading shards", for the message.
    """
    if isinstance(error, MpidlError):
        return error
    if is_memory_error(error):
        is_gpu = type(error).__name__ == "OutOfMemoryError" or (
            isinstance(error, RuntimeError) and "DefaultCPUAllocator" not in str(error)
        )
        kind = "GPU memory" if is_gpu else "memory"
        remedies = (remedy for word, remedy in MEMORY.items() if word in activity)
        return MpidlError(f"out of {kind} while {activity}", remedy=next(remedies, FEWER_SAMPLES))
    code = errno_of(error)
    if isinstance(error, OSError) or code:
        path = getattr(error, "filename", None)  # an integer for a file descriptor
        wrapped = MpidlError(
            f"{os_words(error)} (while {activity})",
            where="",  # the text of the error already contains the path
            file=os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else "",
            remedy=os_remedy(code),
        )
    else:
        wrapped = MpidlError(f"{type(error).__name__}: {error} (while {activity})")
    wrapped._errno = find_errno(error) or None
    return wrapped


def errno_of(error: BaseException) -> int:
    """Return the OS error number of an exception, or 0 if it has none.

    HDF5 errors contain the number only in their message, and are not always an OSError.
    """
    if isinstance(error, OSError) and error.errno:
        return error.errno
    match = re.search(r"errno = (\d+)|\(os error (\d+)\)", str(error))
    return int(match[1] or match[2]) if match else 0


_OUTAGE_TEXTS = {  # of MPI-IO and `torch.save`, which report no error number
    "MPI_ERR_IO": errno.EIO,
    "MPI_ERR_NO_SPACE": errno.ENOSPC,
    "MPI_ERR_QUOTA": errno.EDQUOT,
    "PytorchStreamWriter failed writing file": errno.EIO,
}
_NETWORK_PACKAGES = ("socket", "ssl", "urllib3", "asyncio")  # their errors concern no file
# A DataLoader passes the error of a worker on as the text of its traceback.
_WORKER_ERRNO = re.compile(r"\ACaught \w+ in DataLoader worker.*\[Errno (\d+)\]", re.DOTALL)
_WORKER_NETWORK = re.compile(r'<urlopen error|File "[^"]*/(socket\.py|ssl\.py|urllib3/)')


def walk_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error, and then the errors that have caused it."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        if type(error) is RuntimeError:  # compiled libraries name no cause
            error = error.__cause__ or error.__context__
        else:
            error = error.__cause__


def outage_code(error: BaseException | None) -> int:
    """Return which of `OUTAGE_CODES` has caused an error, or 0; see `mpidl.base.files.outages`.

    If the error was raised on all ranks, they all get the same result.
    """
    return next((code for code in _walk_errnos(error) if code in OUTAGE_CODES), 0)


def find_errno(error: BaseException | None) -> int:
    """Return the operating system's error number that has caused an error, or 0."""
    return outage_code(error) or next(_walk_errnos(error), 0)


def is_access_failure(code: int) -> bool:
    """Return whether an error number is independent of the path and of the file's contents."""
    return code > 0 and OS_FAILURES.get(code, _UNLISTED).kind != "request"


def _walk_errnos(error: BaseException | None) -> Iterator[int]:
    for cause in walk_causes(error):
        text = str(cause)
        codes = [int(number) for number in _WORKER_ERRNO.findall(text)]
        if not isinstance(cause, MpidlError):
            codes.append(errno_of(cause))
            codes += [code for name, code in _OUTAGE_TEXTS.items() if name in text]
        elif cause._errno is not None:
            yield cause._errno
            return
        for code in filter(None, codes):
            if code in OUTAGE_CODES and os_remedy(code) is _NETWORK and _is_from_network(cause):
                return
            yield code


def _is_from_network(error: BaseException) -> bool:
    """Return whether a socket has raised an error, here or in a DataLoader worker."""
    if _WORKER_NETWORK.search(str(error)):
        return True
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    if not frames or getattr(error, "filename", None):
        return False
    package = str(frames[-1].f_globals.get("__name__")).partition(".")[0]
    has_socket = any(type(value).__name__ == "socket" for value in frames[-1].f_locals.values())
    return has_socket or package in _NETWORK_PACKAGES


def os_words(error: Exception) -> str:
    """Return an error's message on one line, without the memory addresses that HDF5 appends."""
    code, text = errno_of(error), str(error)
    if "errno = " not in text:
        return text
    return f"{strerror(code)} ({re.sub(r'^.Errno [0-9]+. ', '', text).partition(' (')[0]})"


def strerror(code: int) -> str:
    """Return the description of an OS error number."""
    return "file locks are not supported" if code == ENOTSUPP else os.strerror(code)


def os_remedy(code: int) -> str:
    """Return the remedy for an OS error number."""
    return OS_FAILURES.get(code, _UNLISTED).remedy


def unreadable(code: int, where: str) -> UnreadableError | None:
    """Return an UnreadableError if errno `code` means "inaccessible, but maybe intact", else None.

    Args:
        code: Error number of the operating system.
        where: Path of the file.
    """
    if not is_access_failure(code):
        return None
    locked = " (a lock)" if os_remedy(code) is _LOCKS else ""
    error = UnreadableError(
        f"cannot be read now: {strerror(code)}{locked}; the file may be intact",
        file=where,
        remedy=os_remedy(code),
    )
    error._errno = code
    return error


def at_place(error: Exception) -> tuple[str, ...]:
    """Split a msgspec error into message and path: ("expected ...", "fields.x.shape")."""
    what, _, path = str(error).partition(" - at ")
    what = what[:1].lower() + what[1:].replace("`", "")
    place = re.sub(r"^\$\.?", "", path.strip("`")).replace("[...]", ".*")
    return (what, place) if place else (what,)


def nearest(word: str, known: Iterable[str], before: str = "") -> str:
    """Return a "did you mean" remedy with the closest known name, followed by all choices.

    Args:
        before: Prefix to show before each name; ignored for matching.
    """
    names = list(known)
    close = difflib.get_close_matches(word, names, 1, cutoff=0.53)
    meant = f"did you mean {before + close[0]!r}? " if close else ""
    return f"{meant}choose one of {', '.join(before + name for name in names)}"
