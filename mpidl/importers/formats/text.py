"""Imports text as bytes or tokens, cut into fixed-length sequences for language modeling."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import accumulate, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
from msgspec import Meta
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.collectives.shared import has_room, map_together
from mpidl.comm import mpi, objects
from mpidl.comm.context import Context, together
from mpidl.data.schema.field import MAX_CLASSES, Arrays, Reference
from mpidl.data.schema.plan import ColumnPlan, ReadingPlan
from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.source import Importer, ReadRequest, Roles, Source, name_files
from mpidl.errors import DataError
from mpidl.importers.formats.roles import note_absent_drops, with_absent_drops
from mpidl.importers.formats.tabular import ParquetImporter
from mpidl.importers.tables.text.content import TextBytes, open_bytes, read_up_to
from mpidl.options import Section

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

    from mpidl.importers.formats.huggingface import ColumnStream

# Bytes per tokenizer call, extended to a line end; the tokenizer needs 170 times as much memory
PIECE = 1 << 20
SENT = 1 << 28  # elements of a message
_CHECKED = 1 << 10  # bytes at the start of a file that must not be zero, as they are in UTF-16


class ByteStream:
    """The concatenated UTF-8 bytes of several files, read on demand.

    Attributes:
        texts: The files. One that needs recoding or decompressing is held in memory.
        sizes: Their sizes in bytes.
    """

    def __init__(self, paths: Sequence[Path], encoding: str | None) -> None:
        self.texts = [open_bytes(path, encoding).in_memory() for path in paths]
        self.sizes = [text.size or 0 for text in self.texts]
        self._edges = [0, *accumulate(self.sizes)]
        for text in () if encoding else self.texts:
            if b"\0" in text.head(_CHECKED):
                raise text.explain_undecodable("it has zero bytes")

    def __len__(self) -> int:
        return self._edges[-1]

    def read(self, low: int, high: int) -> NDArray[np.uint8]:
        """Return the bytes [low, high); raise a `DataError` if a file has vanished or shrunk."""
        data, at = np.empty(high - low, np.uint8), 0
        for number, start, stop in overlaps(self._edges, low, high):
            text = self.texts[number]
            with text.open(start) as file:
                piece = read_up_to(file, stop - start)
            if len(piece) < stop - start:
                raise _shorter(text.path)
            data[at : at + stop - start] = np.frombuffer(piece, np.uint8)
            at += stop - start
        return data


def _shorter(path: Path) -> DataError:
    return DataError(
        "has become shorter while it was read",
        file=path,
        remedy="wait until no program writes to it",
    )


def encode_texts(
    stream: ByteStream | ColumnStream,
    tokenizer: Any,
    dtype: type[np.generic],
    every: int,
    context: Context | None,
) -> tuple[NDArray[Any], NDArray[np.int64]]:
    """Tokenize files, or the rows of a text column. Collective if `context` is given.

    The ranks of a node split the work, and keep the tokens in shared memory if there is room.

    Args:
        tokenizer: A `tokenizers.Tokenizer`.
        dtype: Token dtype, large enough for the vocabulary.
        every: Number of tokens between two of the returned byte offsets.

    Returns:
        The tokens, and one byte offset per `every` tokens. Each offset is the position in the
        concatenated files at which that token ends.

    Raises:
        DataError: On all ranks, if a file is unreadable or not UTF-8.
    """
    with _node(context) as node:
        rank, size = (node.Get_rank(), node.Get_size()) if node else (0, 1)
        tokens: list[NDArray[Any]] = [np.empty(0, dtype)]
        ends: list[NDArray[np.int64]] = [np.empty(0, np.int64)]
        with together(context, "tokenizing text"):
            cut: Any = _file_chunks if isinstance(stream, ByteStream) else _column_chunks
            for path, at, first, raw in cut(stream, rank, size):
                ids, stops = _encode(tokenizer, _decode(raw, at, path))
                tokens.append(ids.astype(dtype))
                ends.append(stops)
                ends[-1] += first
        local = np.concatenate(tokens)
        before = sum(objects.allgather(node, len(local), int)[:rank]) if node else 0
        borders = np.concatenate(ends)[-before % every :: every]
        return _join(node, local), _join(node, borders)


@contextmanager
def _node(context: Context | None) -> Iterator[MPITypes.Intracomm | None]:
    """Yield the communicator of this node's ranks, or None for a single process. Collective."""
    if context is None or context.size == 1:
        yield None
        return
    node: Any = context.comm.Split_type(mpi.load().COMM_TYPE_SHARED, context.rank)
    try:
        yield node
    finally:
        node.Free()


def _join(node: MPITypes.Intracomm | None, local: NDArray[Any]) -> NDArray[Any]:
    """Concatenate the arrays of a node's ranks, in shared memory if possible. Collective."""
    if node is None:
        return local
    counts = objects.allgather(node, len(local), int)
    edges, rank = [0, *accumulate(counts)], node.Get_rank()
    nbytes = edges[-1] * local.itemsize
    if nbytes and objects.smallest(node, int(has_room(nbytes))):
        whole: NDArray[Any] = map_together(node, nbytes)[0].view(local.dtype)
        whole[edges[rank] : edges[rank + 1]] = local
        node.Barrier()
        return whole
    whole = np.empty(edges[-1], local.dtype)
    whole[edges[rank] : edges[rank + 1]] = local
    for root, (low, high) in enumerate(pairwise(edges)):
        for first in range(low, high, SENT):
            node.Bcast(whole[first : min(first + SENT, high)], root=root)
    return whole


def _file_chunks(
    stream: ByteStream, rank: int, size: int
) -> Iterator[tuple[Path, int, int, bytes]]:
    """Yield the chunks of text that this rank tokenizes; they do not depend on the rank count.

    Yields:
        The file, the chunk's offset in it, its offset in the concatenated files, and its bytes.
    """
    sizes = stream.sizes
    edges = [0, *accumulate(-(-size // PIECE) for size in sizes)]
    low, high = (edges[-1] * number // size for number in (rank, rank + 1))
    before = 0
    for text, nbytes, first, last in zip(stream.texts, sizes, edges, edges[1:], strict=False):
        start, stop = max(low, first) - first, min(high, last) - first
        if start < stop:
            at, end = (_find_cut(text, min(number * PIECE, nbytes)) for number in (start, stop))
            with text.open(at) as file:
                while at < end:
                    raw = file.read(PIECE - at % PIECE) + file.readline()
                    if not raw:
                        raise _shorter(text.path)
                    yield text.path, at, before + at, raw
                    at += len(raw)
        before += nbytes


def _column_chunks(
    stream: ColumnStream, rank: int, size: int
) -> Iterator[tuple[Path, int, int, bytes]]:
    """Yield the chunks of a text column that this rank tokenizes, like `_file_chunks`."""
    rows = np.searchsorted(stream.offsets, np.arange(0, len(stream), PIECE))
    chunks = list(pairwise(np.unique([*stream.offsets[rows], len(stream)]).tolist()))
    for low, high in chunks[len(chunks) * rank // size : len(chunks) * (rank + 1) // size]:
        yield Path(stream.name), low, low, stream.read(low, high).tobytes()


def _find_cut(text: TextBytes, place: int) -> int:
    """Return the offset of the first line that starts after byte `place`; 0 if `place` is 0."""
    with text.open(place) as file:
        return place and place + len(file.readline())


def _decode(piece: bytes, at: int, path: Path) -> str:
    """Decode the chunk that starts at byte `at` of a file."""
    try:
        return piece.decode("utf-8")
    except UnicodeDecodeError as error:
        reason = f"{error.reason} at byte {at + error.start}"
        raise TextBytes(path).explain_undecodable(reason) from error


def _encode(tokenizer: Any, text: str) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the tokens of `text`, and the byte offset at which each ends.

    A character that spans several tokens counts toward the first. Skipped characters, such as
    spaces, count toward the next token.
    """
    encoded = tokenizer.encode(text, add_special_tokens=False)
    codes = np.frombuffer(text.encode("utf-32-le"), np.uint32)
    widths = 1 + (codes > 0x7F).astype(np.int64) + (codes > 0x7FF) + (codes > 0xFFFF)
    bytes_before = np.concatenate([[0], np.cumsum(widths)])
    stops = np.array([stop for _, stop in encoded.offsets], np.int64)
    ends = bytes_before[np.maximum.accumulate(stops)] if len(stops) else stops
    return np.array(encoded.ids, np.int64), ends


def name_vocabulary(tokenizer: Any) -> str:
    """Return a fingerprint of a tokenizer's vocabulary."""
    words = sorted(tokenizer.get_vocab().items())
    digest = hashlib.sha256(json.dumps(words).encode()).hexdigest()
    return f"{len(words)} tokens, {digest[:16]}"


BYTES = "bytes"
WINDOW = 128
Read = Callable[[int, int], NDArray[Any]]


def _is_text_with_title(path: Path, roles: Roles) -> bool:
    """Return whether a file would be a table without its title, but no option asks for columns."""
    if path.suffix.lower() != ".txt" or roles.labels or roles.features or roles.plan.columns:
        return False
    if roles.known and "tokens" not in roles.known:
        return False
    from mpidl.importers.tables.text.opening import is_table  # imports pyarrow

    if not roles.known and is_table(path, numeric=0.5):
        return False
    return is_table(path) and not is_table(path, skips_titles=False)


class TextImporter(Importer):
    """Imports text as fixed-length token windows for language modeling.

    A sample has two fields: `tokens`, of shape (window + 1,), and `bytes`, the size in bytes of the
    text of its target tokens. The files are concatenated, so a window may span two files.
    Consecutive windows share one token, so every token but the first is a target once. Tokens after
    the last full window are dropped.
    """

    INPUT = "text files or a text column, as bytes or tokenized (needs tokenizers)"
    SUFFIXES = (".txt",)
    COLLECTIVE = True

    class Options(Section, frozen=True):
        """How to tokenize text and cut it into samples.

        Attributes:
            window: Sequence length: the number of predicted tokens per sample (default: 128, or the
                trained model's).
            tokenizer: A Hugging Face tokenizer.json, or a model name on the Hugging Face hub
                (default: each byte is a token).
            text: The column of a Parquet, Arrow or JSONL file that holds the text (default:
                "text").
            encoding: Encoding of a text file without a byte order mark, such as cp1252 (default:
                UTF-8).
        """

        window: Annotated[int, Meta(ge=1, le=1 << 20)] | None = None
        tokenizer: str | None = None
        text: str | None = None
        encoding: str | None = None

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Accept .txt files, and columnar files, although those are usually read as tables."""
        return super().accepts(path) or ParquetImporter.accepts(path)

    @classmethod
    def claims(cls, request: ReadRequest) -> bool:
        """Claim a corpus in a columnar file, and a language model's text that resembles a table."""
        path = request.paths[0]
        if ParquetImporter.accepts(path):
            from mpidl.importers.formats.huggingface import choose_format  # imports pyarrow

            return choose_format(request) == "text"
        if request.options or not _is_text_with_title(path, request.roles):
            return False
        if not request.roles.known:
            raise DataError(
                "may be text, or a table below a title",
                file=name_files(request.paths),
                option="--format",
                remedy="add --format csv for a table, or --format text",
            )
        return True

    @classmethod
    def open(
        cls,
        paths: Sequence[Path],
        roles: Roles,
        options: Options,
        context: Context | None = None,
    ) -> Source:
        known, where = roles.known.get("tokens", {}), str(paths[0])
        window = options.window or int(known.get("window", WINDOW))
        with together(context, "opening text files"):
            is_column = bool(options.text) or ParquetImporter.accepts(paths[0])
            tokenizer, vocabulary = cls._prepare(() if is_column else paths, options)
            stream: ByteStream | ColumnStream = ByteStream(
                () if is_column else paths, options.encoding
            )
        notes: tuple[str, ...] = ()
        plan = None
        if is_column:
            from mpidl.importers.formats import huggingface

            stream = huggingface.ColumnStream.open(
                paths, options.text, context, roles.plan, options.encoding
            )
            plan = ReadingPlan({stream.name: ColumnPlan("text", "feature", why="it is the corpus")})
            names = {*stream.first_columns, "tokens", "bytes"}
            notes = (
                f"only column {stream.name!r} is read, with a newline after each row",
                *note_absent_drops(roles, names.__contains__),
            )
        if tokenizer is None:
            source = _windows(len(stream), stream.read, None, window, vocabulary, where)
            source = source if is_column else with_absent_drops(source, roles)
            return replace(source, notes=(*notes, *source.notes), plan=plan)
        dtype = np.uint16 if vocabulary <= 1 << 16 else np.uint32
        tokens, borders = encode_texts(stream, tokenizer, dtype, window, context)
        source = _windows(len(tokens), lambda a, b: tokens[a:b], borders, window, vocabulary, where)
        source = source if is_column else with_absent_drops(source, roles)
        source = replace(source, notes=(*notes, *source.notes), plan=plan)
        reference: Reference = {"tokenizer": name_vocabulary(tokenizer), "window": window}
        return source.with_metadata({"tokens": {"reference": reference}})

    @classmethod
    def _prepare(cls, paths: Sequence[Path], options: Options) -> tuple[Any, int]:
        """Return the tokenizer (None for bytes) and the vocabulary size."""
        for path in paths:
            if not path.is_file():
                raise DataError("is not a file", file=path, remedy="name text files")
        tokenizer = load_tokenizer(Path(options.tokenizer)) if options.tokenizer else None
        # Token ids may have gaps, so the largest id determines the size
        vocabulary = max(tokenizer.get_vocab().values(), default=-1) + 1 if tokenizer else 256
        if not 0 < vocabulary <= MAX_CLASSES:
            raise DataError(
                f"has a vocabulary of {vocabulary:,} tokens, but must have 1 to {MAX_CLASSES:,}",
                file=str(options.tokenizer),
                option="--tokenizer",
                remedy="choose another --tokenizer",
            )
        return tokenizer, vocabulary


def load_tokenizer(path: Path) -> Any:
    """Load a Hugging Face tokenizer, with truncation and padding disabled.

    Raises:
        DataError: The file cannot be read.
        PlatformError: The package is missing.
    """
    from mpidl.models.pretrained.hub import find_file  # imports all layers

    package = load_extra("tokenizers", "reading text by --tokenizer")
    path = find_file(path, "tokenizer.json")
    if not path.is_file():
        raise DataError(
            "the tokenizer does not exist", file=path, option="--tokenizer", remedy="check the path"
        )
    try:
        tokenizer = package.Tokenizer.from_file(str(path))
        # Many files are saved with the limits of a model, which would cut the text off
        tokenizer.no_truncation()
        tokenizer.no_padding()
        return tokenizer
    except Exception as error:  # the package raises no other class
        raise DataError(
            f"cannot be read as a tokenizer: {error}",
            file=path,
            option="--tokenizer",
            remedy="give a tokenizer.json of the package tokenizers",
        ) from error


def _windows(
    count: int,
    tokens: Read,
    borders: NDArray[np.int64] | None,
    window: int,
    vocabulary: int,
    where: str,
) -> Source:
    """Return a source whose samples are fixed-length sequences from a stream of `count` tokens.

    Args:
        tokens: Returns the tokens of a range.
        borders: End offset in bytes of each window's first token; None if tokens are bytes.
        window: Number of targets per sample.
    """
    samples = max(0, count - 1) // window
    if not samples:
        raise DataError(
            f"the text has only {count} token(s), but one window takes {window + 1} (the sequence "
            "length plus one target token)",
            file=where,
            option="--window",
            remedy="give more text, or a smaller --window",
        )
    dtype = np.uint16 if vocabulary <= 1 << 16 else np.uint32

    def read(start: int, stop: int) -> Arrays:
        covered = np.full(stop - start, window, np.uint32)
        if borders is not None:
            covered = np.diff(borders[start : stop + 1]).astype(np.uint32)
        if stop <= start:
            return {"tokens": np.empty((0, window + 1), dtype), "bytes": covered}
        stream = tokens(start * window, stop * window + 1)
        rows = sliding_window_view(stream, window + 1)[::window]
        return {"tokens": rows.astype(dtype), "bytes": covered}

    left = count - 1 - samples * window
    notes = (f"the last {left} token(s) fill no window of {window} and are dropped",)
    return Source(
        samples,
        read,
        {
            "tokens": {
                "role": "feature",
                "classes": vocabulary,
                "reference": {"tokenizer": BYTES, "window": window},
            },
            "bytes": {"role": "other"},
        },
        notes=notes if left else (),
    )
