"""cluster.toml: how jobs are submitted here. `mpidl doctor --cluster` writes it."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from mpidl.cluster.schedulers import SCHEDULERS, find_scheduler
from mpidl.cluster.schedulers.base import Partition
from mpidl.environment import CLUSTER
from mpidl.errors import ConfigError, PlatformError, nearest
from mpidl.files import read_toml, write_file
from mpidl.options import NotNegative, OneOf, Place, Section, documented
from mpidl.toml import write_comment, write_value

# Lines of a script: nothing in them may begin another one
Line = Annotated[str, Meta(pattern=r"\A[^\n\r\0]*\Z", max_length=1000)]
Lines = Annotated[tuple[Line, ...], Meta(max_length=1000)]
REMEDY = "correct that value, or move the file away: 'mpidl doctor --cluster' writes a new one"

EXAMPLE = 'the line cluster.scheduler = "slurm", or another batch system'


class ClusterConfig(Section, frozen=True):
    """How jobs are submitted.

    Attributes:
        scheduler: The batch system: "slurm", "pbs", "lsf" or "flux"; empty: the one that is found.
        partition: Where jobs go (partition or queue); empty: the default one of the batch system.
        account: Account that pays for jobs; empty: the default one.
        setup: Lines of a job before everything else, that load modules and activate Python.
        options: More options of the batch system, as "--constraint=ib".
        launcher: The words that start all ranks, in place of those of the batch system, as
            "srun --mpi=pmix --cpu-bind=none".
        ranks_per_node: 0: one for each GPU, or for each 4 cores where there is none.
    """

    scheduler: Annotated[str, OneOf(SCHEDULERS, "")] = ""
    partition: Line = ""
    account: Line = ""
    setup: Lines = ()
    options: Lines = ()
    launcher: Line = ""
    ranks_per_node: NotNegative = 0


class ClusterProfile(msgspec.Struct, frozen=True):
    """A whole cluster.toml."""

    cluster: ClusterConfig = ClusterConfig()
    partitions: dict[str, Partition] = {}

    @property
    def default(self) -> str:
        """The partition of jobs that name none: the default or the only one; empty: unknown."""
        alone = len(self.partitions) == 1
        return next((name for name, one in self.partitions.items() if one.default or alone), "")

    def partition(self, name: str) -> tuple[str, Partition]:
        """The partition `name`, or the one that jobs go to; without known limits if need be.

        Of several, as SLURM takes them ("a,b"), the limits are those of the first.

        Raises:
            ConfigError: There is no such partition.
        """
        wanted = name or self.cluster.partition
        names = wanted.split(",") if wanted else []
        for one in names:
            if self.partitions and one not in self.partitions:
                remedy = nearest(one, self.partitions)
                what = f"there is no partition {one!r}"
                raise ConfigError(what, option="--partition", remedy=remedy)
        return wanted, self.partitions.get(names[0] if names else self.default, Partition())


def profile_path() -> Path:
    """Where cluster.toml is: MPIDL_CLUSTER, or the user's configuration folder."""
    config = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    return Path(CLUSTER.value or f"{config}/mpidl/cluster.toml").expanduser()


def load_profile(path: Path | None = None) -> ClusterProfile:
    """Read a cluster.toml.

    Args:
        path: None: the user's; where there is none, what the batch system says now.

    Raises:
        ConfigError: It cannot be read, or a value is unknown or impossible.
        PlatformError: There is neither a file nor a batch system.
    """
    found = path or profile_path()
    if path is None and not found.exists():
        try:
            return detect_profile(found)
        except PlatformError as error:
            away = f"a script for --dry-run alone needs {found} with {EXAMPLE}"
            raise error.replace(remedy="; ".join(filter(None, (error.remedy, away)))) from error
    return read_profile(read_toml(found), str(found))


def detect_profile(path: Path) -> ClusterProfile:
    """What the batch system says now, with the [cluster] of a file that is there already.

    Raises:
        ConfigError: The file cannot be used.
        PlatformError: There is no batch system.
    """
    if path.exists():
        cluster = load_profile(path).cluster
        return ClusterProfile(cluster, find_scheduler(cluster.scheduler).partitions())
    scheduler = find_scheduler()
    cluster = ClusterConfig(scheduler=scheduler.NAME, setup=current_setup())
    return ClusterProfile(cluster, scheduler.partitions())


def read_profile(tree: Mapping[str, Any], where: str) -> ClusterProfile:
    """The content of a parsed cluster.toml.

    Raises:
        ConfigError: A value is unknown or impossible.
    """
    place = Place(origin=lambda name: where, remedy=REMEDY)
    cluster, given = tree.get("cluster", {}), tree.get("partitions", {})
    unknown = [key for key in tree if key not in ("cluster", "partitions")]
    tables = [cluster, given, *(given.values() if isinstance(given, Mapping) else [])]
    if unknown or not all(isinstance(table, Mapping) for table in tables):
        what = f"unknown section {unknown[0]!r}" if unknown else "a section is a value"
        raise ConfigError(what, file=where, remedy="write [cluster] and [partitions.NAME]")
    inner = place.inside("partitions")
    return ClusterProfile(
        ClusterConfig.read(cluster, place.inside("cluster")),
        {name: Partition.read(own, inner.inside(name)) for name, own in given.items()},
    )


def current_setup() -> tuple[str, ...]:
    """Lines that give a job what this process has: loaded modules, and this Python."""
    modules = [name for name in os.environ.get("LOADEDMODULES", "").split(":") if name]
    return (*(f"module load {name}" for name in modules), f'export PATH="{sys.prefix}/bin:$PATH"')


def save_profile(profile: ClusterProfile, path: Path, header: Sequence[str]) -> None:
    """Write a cluster.toml with a comment for each setting.

    Args:
        path: The file; its folder is made.
        header: Lines of the comment at its top.
    """
    lines = [line for text in header for line in write_comment(text)]
    lines += ["", "[cluster]", *_settings(profile.cluster, comments=True)]
    lines += ["", *write_comment("Limits as the batch system has given them; 0: unknown or none")]
    for name, partition in profile.partitions.items():
        lines += [f"[partitions.{write_value(name)}]", *_settings(partition), ""]
    path.parent.mkdir(parents=True, exist_ok=True)
    write_file(path, "\n".join(lines).encode())


def _settings(section: Section, *, comments: bool = False) -> list[str]:
    texts, lines = documented(type(section)), []
    for key, value in section.to_tree().items():
        lines += write_comment(texts[key]) if comments else []
        lines.append(f"{key} = {write_value(value)}")
    return lines
