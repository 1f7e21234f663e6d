"""Text as a stream of tokens, cut into windows for language models."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from msgspec import Meta
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.data.schema.field import MAX_CLASSES, Arrays
from mpidl.data.schema.meaning import Reference
from mpidl.data.sources.source import Importer, Roles, Source, together
from mpidl.data.sources.text_tokens import ByteStream, encode_texts, name_vocabulary
from mpidl.errors import DataError
from mpidl.extras import load_extra
from mpidl.hub import find_file
from mpidl.options import Section

BYTES = "bytes"
WINDOW = 128
Read = Callable[[int, int], NDArray[Any]]


class TextImporter(Importer):
    """Windows of tokens: `tokens` (window + 1,), and `bytes`, the bytes that its targets cover.

    The files follow each other as one stream, so that a window may begin in one and end in the
    next. Consecutive windows share one token: every token but the first is a target once. What is
    left behind the last full window is dropped, which a note says.
    """

    INPUT = "texts, as bytes or by a Hugging Face tokenizer file (needs tokenizers)"
    SUFFIXES = (".txt",)
    SEVERAL_FILES = True
    COLLECTIVE = True

    class Options(Section, frozen=True):
        """How to cut a text.

        Attributes:
            window: Tokens that are predicted in a sample (default: 128, or as a trained model has
                it).
            tokenizer: A tokenizer.json of the package tokenizers, or a model on the Hugging Face
                hub (default: the bytes).
        """

        window: Annotated[int, Meta(ge=1, le=1 << 20)] | None = None
        tokenizer: str | None = None

    @classmethod
    def open(
        cls,
        paths: Sequence[Path],
        roles: Roles,
        options: Options,
        context: Context | None = None,
    ) -> Source:
        """See `Importer.open`."""
        known = roles.known.get("tokens", {})
        window = options.window or int(known.get("window", WINDOW))
        with together(context, "opening texts"):
            tokenizer, vocabulary = cls._prepare(paths, options)
            if tokenizer is None:
                stream = ByteStream(paths)
        if tokenizer is None:
            return _windows(len(stream), stream.read, None, window, vocabulary, str(paths[0]))
        dtype = np.uint16 if vocabulary <= 1 << 16 else np.uint32
        tokens, borders = encode_texts(paths, tokenizer, dtype, window, context)
        source = _windows(
            len(tokens),
            lambda low, high: tokens[low:high],
            borders,
            window,
            vocabulary,
            str(paths[0]),
        )
        reference: Reference = {"tokenizer": name_vocabulary(tokenizer), "window": window}
        return source.with_metadata({"tokens": {"reference": reference}})

    @classmethod
    def _prepare(cls, paths: Sequence[Path], options: Options) -> tuple[Any, int]:
        """The tokenizer, None for bytes, and the size of its vocabulary."""
        for path in paths:
            if not path.is_file():
                raise DataError("is not a file", file=path, remedy="name text files")
        tokenizer = load_tokenizer(Path(options.tokenizer)) if options.tokenizer else None
        # Numbers of tokens may have gaps: not how many there are, but the largest one counts
        vocabulary = max(tokenizer.get_vocab().values(), default=-1) + 1 if tokenizer else 256
        if not 0 < vocabulary <= MAX_CLASSES:
            raise DataError(
                f"has a vocabulary of {vocabulary:,} tokens; 1 to {MAX_CLASSES:,} work",
                file=str(options.tokenizer),
                option="--tokenizer",
                remedy="choose another --tokenizer",
            )
        return tokenizer, vocabulary


def load_tokenizer(path: Path) -> Any:
    """A tokenizer of the package tokenizers, which cuts nothing off and adds nothing.

    Raises:
        DataError: The file cannot be read.
        PlatformError: The package is missing.
    """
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
    """Samples of a stream of tokens.

    Args:
        count: Number of tokens in the stream.
        tokens: Gives those of a range.
        borders: The byte where each first token of a window ends; None: tokens are bytes.
        window: Targets of a sample.
        vocabulary: Tokens that there may be.
    """
    samples = max(0, count - 1) // window
    if not samples:
        raise DataError(
            f"the text has {count} token(s), and one window takes {window + 1}",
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
        held = tokens(start * window, stop * window + 1)
        rows = sliding_window_view(held, window + 1)[::window]
        return {"tokens": rows.astype(dtype), "bytes": covered}

    left = count - 1 - samples * window
    notes = (f"the last {left} token(s) fill no window of {window} and are left out",)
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
