"""Shows what a model is given: an example as tokens, the classes, and what was lost on the way."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby

import msgspec

from mpidl.models.pretrained.processor import IGNORED, Processor


class TokenCounts(msgspec.Struct, array_like=True):
    """The numbers of tokens, of unknown tokens among them, and of truncated records."""

    tokens: int = 0
    unknown: int = 0
    truncated: int = 0

    @classmethod
    def of(
        cls, processor: Processor, tokens: Sequence[int], is_truncated: bool = False
    ) -> TokenCounts:
        """Count the tokens of one record."""
        return cls(len(tokens), tokens.count(processor.unknown_token), int(is_truncated))

    def __add__(self, other: TokenCounts) -> TokenCounts:
        return TokenCounts(
            self.tokens + other.tokens,
            self.unknown + other.unknown,
            self.truncated + other.truncated,
        )

    def __str__(self) -> str:
        unknown = f"{self.unknown:,} unknown token(s) among {self.tokens:,}"
        return f"{self.truncated:,} truncated record(s), {unknown}"


def describe_example(
    processor: Processor, tokens: Sequence[int], labels: Sequence[int], show: Callable[[str], str]
) -> str:
    """Describe an encoded record with its special tokens, and the parts that count in the loss.

    Args:
        labels: The targets of a language model, or nothing.
        show: Quotes a text for a message.
    """
    decode = processor.tokenizer.decode
    lines = [f"first example, {len(tokens):,} tokens: {show(decode(list(tokens)))}"]
    runs = groupby(labels[1:], lambda label: label != IGNORED)
    if parts := [show(decode(list(run))) for is_trained, run in runs if is_trained]:
        lines.append(f"trained or scored on: {', '.join(parts[:4])}{', ...' if parts[4:] else ''}")
    if list(tokens[:2]) == [processor.start_token] * 2:
        lines.append("warning: it has two start tokens; remove the one in the text")
    return "\n  ".join(lines)


def match_classes(names: Sequence[str], known: Sequence[str]) -> list[int] | None:
    """Return the index in `known` of each class name, or None if the names do not correspond."""
    spellings: tuple[Callable[[str], str], ...] = (str, str.casefold)
    for spell in spellings:
        indices = {spell(name): index for index, name in enumerate(known)}
        matched = [indices.get(spell(name), -1) for name in names]
        if len(indices) == len(known) and len(set(matched) - {-1}) == len(names):
            return matched
    return None


def describe_classes(names: Sequence[str], known: Sequence[str], show: Callable[[str], str]) -> str:
    """Describe how the classes of the data are assigned to the classes `known` of a model."""
    if match_classes(names, known) is not None:
        return "the classes of the data are matched to the model's classes by name"
    pairs = ", ".join(f"{name} = {other}" for name, other in zip(names, known, strict=False))
    return f"the model has other class names, so classes are matched by position: {show(pairs)}"
