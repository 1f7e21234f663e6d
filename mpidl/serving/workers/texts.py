"""The texts that a rank writes with a model: they join and leave between the steps."""

from __future__ import annotations

import time

from mpidl.errors import ConfigError
from mpidl.generation import Engine, Request, Sampling
from mpidl.generation.decoder import CacheKind
from mpidl.generation.engine import BLOCK
from mpidl.inference.predict import Predictor
from mpidl.serving.protocol.messages import TextProgress, TextStart, TextStep, describe_error

SECONDS = 5e-3  # of a step, at least one pass: other models of the rank wait as long


class TextWriter:
    """What a rank writes with one model.

    Args:
        predictor: A language model.
        cache_tokens: See `ModelSettings`.
        cache: See `ModelSettings`.

    Attributes:
        context: Tokens of the longest text.

    Raises:
        ConfigError: The model writes no texts, or the cache cannot hold one.
    """

    def __init__(
        self, predictor: Predictor, cache_tokens: int = 0, cache: CacheKind = "float"
    ) -> None:
        self._predictor = predictor
        self._cache: CacheKind = cache
        self._blocks = -(-cache_tokens // BLOCK)
        self.reset()
        self.context = self._engine.length

    def reset(self) -> None:
        """Forget all texts."""
        self._engine = Engine(
            self._predictor.model,
            blocks=self._blocks,
            cache=self._cache,
            make_decoder=self._predictor.make_decoder,
            on_error=self._fail,
        )
        self._failed: list[tuple[int, str]] = []
        self._texts: dict[int, int] = {}  # number in the engine -> of the text
        self._numbers: dict[int, int] = {}  # and back

    def _start(self, start: TextStart) -> None:
        try:
            sampling = Sampling(
                start.temperature, start.top_k, start.top_p, start.seed, start.repetition_penalty
            )
            stop = frozenset(start.stop)
            request = Request(start.prompt, start.max_tokens, sampling, stop, start.written)
            number = self._engine.submit(request)
        except ConfigError as error:
            self._failed.append((start.text, describe_error(error)))
        else:
            self._texts[number], self._numbers[start.text] = start.text, number

    def _fail(self, number: int, error: Exception) -> None:
        """Record the error of a sequence that the engine has dropped."""
        text = self._texts[number]
        self._forget(text)
        self._failed.append((text, describe_error(error)))

    def _forget(self, text: int) -> int | None:
        number = self._numbers.pop(text, None)
        if number is not None:
            del self._texts[number]
        return number

    def step(self, step: TextStep) -> TextProgress:
        """Go on with all texts for `SECONDS`.

        Args:
            step: Who joins and leaves before.

        Raises:
            MpidlError: The engine itself failed and dropped all sequences. The failure of a single
                sequence is reported in the result instead.
        """
        until = time.perf_counter() + SECONDS
        passes = self._engine.passes
        written: dict[int, list[int]] = {}
        ended: list[tuple[int, str]] = []
        try:
            for text in step.cancel:
                number = self._forget(text)
                if number is not None:
                    self._engine.cancel(number)
            for start in step.start:
                self._start(start)
            while self._engine.busy:
                tokens, finished = self._engine.step()
                for number, token in tokens:
                    written.setdefault(self._texts[number], []).append(token)
                for each in finished:
                    text = self._texts[each.number]
                    self._forget(text)
                    ended.append((text, each.reason))
                if time.perf_counter() >= until:
                    break
        except Exception:
            self.reset()
            raise
        failed, self._failed = tuple(self._failed), []
        return TextProgress(
            tuple((text, tuple(tokens)) for text, tokens in written.items()),
            tuple(ended),
            self._engine.passes - passes,
            failed,
        )


def open_texts(predictor: Predictor, cache_tokens: int, cache: CacheKind) -> TextWriter | None:
    """The texts of a model; None: it writes none.

    Raises:
        ConfigError: The cache is too small.
    """
    if not predictor.task.gives_tokens:
        return None
    try:
        return TextWriter(predictor, cache_tokens, cache)
    except ConfigError as error:
        if error.where == "blocks":
            raise
        return None  # a model of tokens that computes nothing one after another
