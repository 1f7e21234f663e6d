"""The signed description of files: an in-toto statement with the model-signing v1.0 predicate.

It lists a name and a digest for each file. Its subject is one digest over all file digests.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from mpidl.base.files import reading
from mpidl.base.files.checksum_file import CHECKSUM, MANIFEST, is_plain_checksum, read_head
from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE, SecurityError
from mpidl.security.signing.envelope import AGAIN, invalid_signature

STATEMENT: Final = "https://in-toto.io/Statement/v1"
PREDICATE: Final = "https://model_signing/signature/v1.0"
SERVER_FILES = {"endpoint.token", "endpoint.header"}  # which `mpidl serve` leaves in a run
GIT = (".git", ".gitattributes", ".github", ".gitignore")  # model-signing ignores them too
PIECE = 4 << 20  # bytes hashed at a time
MAX_FILES = 1 << 20
Hex = Annotated[str, Meta(pattern=r"^([0-9a-f]{2}){32,64}\Z")]
Name = Annotated[str, Meta(min_length=1, max_length=4096)]


class Resource(msgspec.Struct, frozen=True):
    """The digest of a signed file, or of a byte range, which is then named "NAME:START:END"."""

    name: Name
    algorithm: Annotated[str, Meta(max_length=64)]
    digest: Hex


class Serialization(msgspec.Struct, frozen=True, omit_defaults=True):
    """How signed files are split for hashing, and which hash function is used.

    Attributes:
        method: "files": one digest per file (a single signed file is named "."); "shards": one
            digest per range of `shard_size` bytes.
        allow_symlinks: Whether the signer followed symbolic links. mpidl always rejects them.
        ignore_paths: Paths, relative to the folder, that are not signed.
        shard_size: Bytes in each range except a file's last; None for the method "files".
    """

    method: Literal["files", "shards"]
    hash_type: Literal["sha256", "blake2b"]
    allow_symlinks: bool
    ignore_paths: Annotated[tuple[Name, ...], Meta(max_length=1000)] = ()
    shard_size: Annotated[float, Meta(ge=1, le=1 << 50)] | None = None


class Predicate(msgspec.Struct, frozen=True):
    """The list of signed files and how they were hashed."""

    serialization: Serialization
    resources: Annotated[tuple[Resource, ...], Meta(max_length=MAX_FILES)]


class SignedSubject(msgspec.Struct, frozen=True):
    """The display name of the signed file or folder, and the digest over all resources."""

    name: Name
    digest: dict[str, Hex]


class Statement(msgspec.Struct, frozen=True):
    """The signed list of file digests, in the in-toto attestation format."""

    kind: Literal["https://in-toto.io/Statement/v1"] = msgspec.field(name="_type")
    subject: Annotated[tuple[SignedSubject, ...], Meta(min_length=1, max_length=1)]
    predicateType: Literal["https://model_signing/signature/v1.0"]
    predicate: Predicate

    @property
    def digests(self) -> dict[str, str]:
        """Return the digest of each resource, by name."""
        return {resource.name: resource.digest for resource in self.predicate.resources}


def describe(
    path: Path,
    *,
    signature: Path,
    digests: Mapping[str, str] | None = None,
    unsigned: Sequence[str] = (),
) -> bytes:
    """Hash a file or a folder, and return the list of digests to sign (an in-toto JSON statement).

    Args:
        signature: Path of the future signature file, which is excluded.
        digests: The SHA-256 of each file of the folder, if the caller knows them.
        unsigned: Further paths in the folder that are excluded.

    Raises:
        SecurityError: The folder is empty, or contains links or special files.
    """
    ignored: tuple[str, ...] = ()
    if path.is_dir():
        relative = os.path.relpath(signature, path)
        ignored = (*GIT, *unsigned, *([] if relative.startswith("..") else [relative]))
    how = Serialization("files", "sha256", False, ignored)
    if digests is None:
        resources = measure(path, how)
    else:
        names = sorted(digests, key=lambda name: name.split("/"))  # as in `measure`
        resources = tuple(Resource(name, "sha256", digests[name]) for name in names)
    if not resources:
        raise SecurityError("there is no file to sign", file=path, remedy="check the path")
    subject = SignedSubject(path.resolve().name, {"sha256": _root_digest(resources)})
    return msgspec.json.encode(
        Statement(STATEMENT, (subject,), PREDICATE, Predicate(how, resources))
    )


def parse(payload: bytes, where: str) -> Statement:
    """Parse a signed payload. Raises SecurityError if it is malformed or inconsistent."""
    try:
        statement = decode_json(payload, Statement)
    except UNDECODABLE as error:
        raise invalid_signature("is not a model-signing v1.0 statement", where) from error
    resources = statement.predicate.resources
    if len(statement.digests) != len(resources):
        raise invalid_signature("names a file twice", where)
    if statement.subject[0].digest.get("sha256") != _root_digest(resources):
        raise invalid_signature("its digests do not agree", where)
    return statement


def compare(path: Path, signed: Statement) -> None:
    """Raise SecurityError if any file was changed, removed or added since it was signed."""
    now = {
        resource.name: resource.digest for resource in measure(path, signed.predicate.serialization)
    }
    then = signed.digests
    differing = {name for name in {*now, *then} if now.get(name) != then.get(name)}
    differing = {name for name in differing if not _is_optional_checksum(path, name, now, then)}
    differing -= SERVER_FILES - then.keys()
    if not differing:
        return
    name = min(differing)
    words = "has changed since it was signed"
    if name not in now:
        words = "was signed, and is missing now"
    elif name not in then:
        words = "was added after the folder was signed"
    shown = path if name == "." else path / name
    raise SecurityError(words, file=shown, remedy=AGAIN)


def _is_optional_checksum(
    folder: Path, name: str, present: Mapping[str, str], signed: Mapping[str, str]
) -> bool:
    """Return whether a file is the checksum of a signed manifest, and is missing or left over.

    The signature covers the manifest itself, so nothing is trusted through its checksum file.
    """
    file = PurePosixPath(name)
    if file.name != CHECKSUM or str(file.with_name(MANIFEST)) not in signed:
        return False
    if name in signed:
        return name not in present
    with reading(folder / name):
        return is_plain_checksum(read_head(folder / name))


def measure(path: Path, how: Serialization) -> tuple[Resource, ...]:
    """Hash a file or a folder, and return the digest of each file or byte range, sorted by name."""
    files = sorted(_files(path, how.ignore_paths), key=lambda pair: pair[0].parts)
    if len(files) > MAX_FILES:
        remedy = "sign its folders one by one"
        raise SecurityError(f"holds more than {MAX_FILES:,} files", file=path, remedy=remedy)
    algorithm: str = how.hash_type
    tasks: list[tuple[str, Path, int, int]] = []
    for name, file in files:
        if how.method == "files":
            tasks.append((str(name), file, 0, -1))
            continue
        size = int(how.shard_size or 1)
        algorithm = f"{how.hash_type}-sharded-{size}"
        total = file.stat().st_size
        for start in range(0, total, size):
            stop = min(start + size, total)
            tasks.append((f"{name}:{start}:{stop}", file, start, stop))
    with ThreadPoolExecutor(min(4, len(os.sched_getaffinity(0)))) as pool:  # the GIL is released
        digests = list(pool.map(lambda task: _digest(how.hash_type, *task[1:]), tasks))
    return tuple(
        Resource(name, algorithm, digest) for (name, *_), digest in zip(tasks, digests, strict=True)
    )


def _files(path: Path, ignored: tuple[str, ...]) -> Iterator[tuple[PurePosixPath, Path]]:
    """Yield the relative name and the path of each file, rejecting links and special files."""
    if path.is_file() and not path.is_symlink():
        yield PurePosixPath("."), path
        return
    if not path.is_dir():
        raise SecurityError("is neither a file nor a folder", file=path, remedy="check the path")
    skipped = [PurePosixPath(prefix) for prefix in ignored]
    for folder, folders, names in os.walk(path, onerror=_raise):
        here = Path(folder)
        for name in [*folders, *names]:
            file = here / name
            relative = PurePosixPath(file.relative_to(path))
            if any(relative.is_relative_to(prefix) for prefix in skipped):
                if name in folders:
                    folders.remove(name)
                continue
            if file.is_symlink() or not (file.is_dir() or file.is_file()):
                raise SecurityError(
                    "is a link or a special file, which cannot be signed",
                    file=file,
                    remedy="put the file itself there, or take it out of the folder",
                )
            if name in names:
                yield relative, file


def _raise(error: OSError) -> None:
    raise error


def _digest(algorithm: str, path: Path, start: int, stop: int) -> str:
    """Return the hexadecimal digest of bytes [start, stop) of a file; stop -1 means the end."""
    hasher = hashlib.new(algorithm)
    left: float = float("inf") if stop < 0 else stop - start
    with reading(path), open(path, "rb", buffering=0) as file:
        file.seek(start)
        buffer = memoryview(bytearray(int(min(PIECE, left)) or 1))
        while left > 0 and (count := file.readinto(buffer[: int(min(len(buffer), left))])):
            hasher.update(buffer[:count])
            left -= count
    return hasher.hexdigest()


def _root_digest(resources: tuple[Resource, ...]) -> str:
    digests = b"".join(bytes.fromhex(resource.digest) for resource in resources)
    return hashlib.sha256(digests).hexdigest()
