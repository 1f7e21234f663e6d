"""Reads and writes cluster.toml, the site settings that `mpidl doctor --cluster` generates."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from mpidl.base.environment import CLUSTER
from mpidl.base.files import read_toml, write_comment, write_file, write_value
from mpidl.cluster.schedulers import SCHEDULERS, find_scheduler
from mpidl.cluster.schedulers.base import Partition
from mpidl.cluster.schedulers.slurm_options import option_value
from mpidl.errors import ConfigError, PlatformError, nearest
from mpidl.options import NotNegative, OneOf, Place, Section, documented

# These values are inserted into job scripts, so they must not contain line breaks
Line = Annotated[str, Meta(pattern=r"\A[^\n\r\0]*\Z", max_length=1000)]
Lines = Annotated[tuple[Line, ...], Meta(max_length=1000)]
REMEDY = "correct that value, or move the file away: 'mpidl doctor --cluster' writes a new one"

EXAMPLE = 'the line cluster.scheduler = "slurm" (or another scheduler)'


class ClusterConfig(Section, frozen=True):
    """Site settings for submitting jobs.

    Attributes:
        scheduler: Batch scheduler: "slurm", "pbs", "lsf" or "flux". Empty detects it automatically.
        partition: Partition or queue to submit to. Empty uses the scheduler's default.
        account: Account to charge. Empty uses the default account.
        setup: Shell lines that run at the start of each job, to load modules and activate Python.
        options: Additional scheduler options, such as "--constraint=ib".
        launcher: "srun", or the whole command that starts the ranks, such as "srun --mpi=pmix
            --cpu-bind=none". Empty detects the site's launcher: srun, mpirun or PALS mpiexec.
        ranks_per_node: Number of ranks per node. 0 uses one rank per GPU, or at most one per 4
            cores on nodes without GPUs.
        container: The command that enters the ranks' container image, such as "apptainer exec --nv
            pytorch.sif". Leading options, such as "--container-image=pytorch.sqsh", go to srun.
    """

    scheduler: Annotated[str, OneOf(SCHEDULERS, "")] = ""
    partition: Line = ""
    account: Line = ""
    setup: Lines = ()
    options: Lines = ()
    launcher: Line = ""
    ranks_per_node: NotNegative = 0
    container: Line = ""


class ClusterProfile(msgspec.Struct, frozen=True):
    """Contents of cluster.toml."""

    cluster: ClusterConfig = ClusterConfig()
    partitions: dict[str, Partition] = {}

    @property
    def default(self) -> str:
        """Name of the default or only partition; empty if unknown."""
        alone = len(self.partitions) == 1
        return next(
            (name for name, limits in self.partitions.items() if limits.default or alone), ""
        )

    def with_container(self, container: str | None) -> ClusterProfile:
        """Return the profile with the value of --container, unless that is None."""
        if container is None:
            return self
        cluster = msgspec.structs.replace(self.cluster, container=container)
        return ClusterProfile(cluster, self.partitions)

    def partition(self, name: str) -> tuple[str, Partition]:
        """Return the name and limits of a partition. An empty `name` selects the default.

        For a comma-separated list, as SLURM accepts, the limits are those of the first partition.

        Raises:
            ConfigError: The partition does not exist.
        """
        wanted = name or self.cluster.partition
        names = wanted.split(",") if wanted else []
        for entry in names:
            if self.partitions and entry not in self.partitions:
                remedy = nearest(entry, self.partitions)
                what = f"there is no partition {entry!r}"
                raise ConfigError(what, option="--partition", remedy=remedy)
        return wanted, self.partitions.get(names[0] if names else self.default, Partition())


def profile_path() -> Path:
    """Return the path of cluster.toml: MPIDL_CLUSTER, or a file in the user's config folder."""
    config = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    return Path(CLUSTER.value or f"{config}/mpidl/cluster.toml").expanduser()


def load_profile(path: Path | None = None, given: Sequence[str] = ()) -> ClusterProfile:
    """Load a cluster.toml.

    Args:
        path: File to load. None loads the user's file, or queries the scheduler if that is missing.
        given: Typed scheduler options. If they name a cluster, its partitions are queried.

    Raises:
        ConfigError: The file cannot be read, or has an unknown or invalid value.
        PlatformError: There is neither a file nor a scheduler.
    """
    file = path or profile_path()
    if path is None and not file.exists():
        try:
            return detect_profile(file, given)
        except PlatformError as error:
            away = f"to use --dry-run without a batch system, create {file} with {EXAMPLE}"
            raise error.replace(remedy="; ".join(filter(None, (error.remedy, away)))) from error
    profile = read_profile(read_toml(file), str(file))
    is_slurm = profile.cluster.scheduler in ("", "slurm")
    if is_slurm and profile.partitions and option_value(given, "--clusters"):
        with suppress(PlatformError):  # --dry-run needs no batch system
            return detect_profile(file, given)
    return profile


def detect_profile(path: Path, given: Sequence[str] = ()) -> ClusterProfile:
    """Query the scheduler for its partitions, keeping the [cluster] section of `path` if any.

    Raises:
        ConfigError: The file cannot be used.
        PlatformError: There is no batch system.
    """
    if path.exists():
        cluster = load_profile(path).cluster
    else:
        cluster = ClusterConfig(scheduler=find_scheduler().NAME, setup=current_setup())
    scheduler = find_scheduler(cluster.scheduler)
    scheduler.select_cluster([*cluster.options, *given], given)
    return ClusterProfile(cluster, scheduler.partitions())


def read_profile(tree: Mapping[str, Any], where: str) -> ClusterProfile:
    """Validate a parsed cluster.toml.

    Raises:
        ConfigError: A value is unknown or invalid.
    """
    place = Place(origin=lambda name: where, remedy=REMEDY)
    cluster, given = tree.get("cluster", {}), tree.get("partitions", {})
    unknown = [key for key in tree if key not in ("cluster", "partitions")]
    tables = [cluster, given, *(given.values() if isinstance(given, Mapping) else [])]
    if unknown or not all(isinstance(table, Mapping) for table in tables):
        what = f"unknown section {unknown[0]!r}" if unknown else "sections must be tables"
        raise ConfigError(what, file=where, remedy="write [cluster] and [partitions.NAME]")
    inner = place.inside("partitions")
    return ClusterProfile(
        ClusterConfig.read(cluster, place.inside("cluster")),
        {name: Partition.read(limits, inner.inside(name)) for name, limits in given.items()},
    )


def current_setup() -> tuple[str, ...]:
    """Return shell lines that reproduce this process's modules and Python environment."""
    lines = []
    for name in filter(None, os.environ.get("LOADEDMODULES", "").split(":")):
        # A later login lacks the folders of `module use`. Appending keeps the site's order.
        if folder := _find_module_folder(name):
            lines.append(f"module use --append {shlex.quote(folder)}")
        lines.append(f"module load {name}")
    return (*dict.fromkeys(lines), f'export PATH="{sys.prefix}/bin:$PATH"')


def _find_module_folder(name: str) -> str:
    """Return the folder of MODULEPATH that has a module's file, or ""."""
    for folder in filter(None, os.environ.get("MODULEPATH", "").split(":")):
        if any(os.access(Path(folder, name + suffix), os.R_OK) for suffix in ("", ".lua")):
            return folder
    return ""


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
