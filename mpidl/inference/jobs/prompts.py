"""The work of a batch job that generates a completion for each prompt or conversation."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import msgspec
import numpy as np

from mpidl.base.files.decoding import decode_msgpack
from mpidl.base.log import logger
from mpidl.errors import MpidlError
from mpidl.generation.completion import Completion, PromptRequest, RunningCompletions, TextGenerator
from mpidl.generation.decoder import ROWS, CacheKind
from mpidl.generation.engine import BatchingEngine
from mpidl.generation.sampling import Sampling
from mpidl.generation.text import Coder
from mpidl.importers.records.files import RecordFiles
from mpidl.importers.records.template import show_content
from mpidl.inference.inputs.records import RecordMapping
from mpidl.inference.jobs.chunks import ChunkLimits
from mpidl.inference.jobs.records import Ready, RecordInput, RecordWork
from mpidl.inference.jobs.work import FATAL, PROBED, ChunkStream, Computed, Failed, first_success
from mpidl.inference.predict import Predictor
from mpidl.inference.results.answers import KeptAnswers
from mpidl.inference.results.layout import LENGTHS
from mpidl.models.pretrained.preview import TokenCounts, describe_example
from mpidl.models.pretrained.processor import read_messages

_TEXTS = ("prompt", "text", "finish_reason")
_BATCHES = 4  # per chunk
PROMPT_BYTES = 16  # of a prompt that cost about as much as one generated token


@dataclass(frozen=True)
class GenerationSettings:
    """The user's options for generation.

    Attributes:
        sampling: Its seed applies to the first completion, and is incremented for each row.
        repeats: The number of completions per prompt.
        chat: See `TextGenerator.request`.
    """

    sampling: Sampling
    max_tokens: int
    repeats: int = 1
    stop: Sequence[str] = ()
    chat: bool | None = None
    ignore_eos: bool = False
    cache: CacheKind = "float"


class GenerationWork(RecordWork):
    """Generates text. A completion depends only on its prompt and its row, which sets its seed.

    Args:
        ranks: If the results stay in memory, the number of ranks, so that each gets some prompts.

    Attributes:
        tokens: The number of tokens that this rank has generated.
        on_text: Receives the text that precedes a completion, and then each new piece of it.
    """

    keeps_answers = True
    tokens = 0
    on_text: Callable[[str], Any] | None = None

    def __init__(
        self,
        predictor: Predictor,
        files: RecordFiles,
        mapping: RecordMapping,
        settings: GenerationSettings,
        ranks: int = 0,
    ) -> None:
        super().__init__(predictor, files, mapping, settings.repeats)
        self._settings, self._generator = settings, predictor.generator(cache=settings.cache)
        samples = len(files) * settings.repeats
        self._sampling(samples - 1)  # checks the last seed
        self.good_row = first_success(range(min(samples, PROBED)), self._prepare_rows)[0].start
        is_slow = samples > 1 and self._generator.is_serial and not predictor.options.batch_size
        if is_slow and predictor.position.rank == 0:
            logger.notice(
                "a 16-bit model generates one completion at a time; --batch-size 16 is faster, "
                "but its rounding can change the text"
            )
        batch = predictor.options.batch_size or ROWS
        self._batch = batch
        limits = ChunkLimits(batch, _BATCHES * batch, keeps_batches=True)
        if isinstance(self._generator.coder, Coder):  # its results do not depend on the batch
            self._batch = (
                min(ROWS * _BATCHES, -(-samples // ranks)) if ranks else limits.max_records
            )
            limits = ChunkLimits(self._batch, self._batch, True) if ranks else limits
        layout = self._begin_layout(limits, generation=self._describe_settings())
        if predictor.position.rank == 0 and self._omits_template:
            logger.notice(
                "continuing the prompts as plain text, because no use of the chat template was "
                "found in this run's training; --chat applies it"
            )
        columns = {name + LENGTHS: ((), "<i8") for name in _TEXTS}
        self.layout = replace(
            layout,
            columns={**layout.columns, **columns, "tokens": ((), "<i8"), "seed": ((), "<u8")},
            ragged=dict.fromkeys(_TEXTS, ((), "|u1")),
            texts=_TEXTS,
            notes=replace(layout.notes, class_names=()),
        )

    @property
    def _omits_template(self) -> bool:
        """Whether prompts bypass the model's chat template without the user having chosen that."""
        generator = self._generator
        is_default = self._settings.chat is None and not self._has_messages
        return is_default and generator.coder.has_template and not generator.is_chat

    @property
    def _has_messages(self) -> bool:
        return "messages" in self._names and "messages" in (
            *self._files.names,
            *self._mapping.template.texts,
        )

    def _describe_settings(self) -> dict[str, Any]:
        """Return the settings that a resumed job must share with the interrupted one."""
        settings = asdict(self._settings)
        if self._omits_template:  # in a stored job, None means that the template applies
            settings["chat"] = False
        return settings

    def _sampling(self, row: int) -> Sampling:
        return replace(self._settings.sampling, seed=self._settings.sampling.seed + row)

    def _prompt(self, item: RecordInput) -> Any:
        """Return the text of a record, or its messages without a final reference answer."""
        fields = self._fields(item)
        if not fields.get("messages"):
            name = self._names.get("prompt", "messages")
            return replace(item.record, fields={name: fields.get("prompt")}).text(name)
        messages = read_messages(fields["messages"])
        if self._began_without_bounds or not _has_answer(messages):
            return fields["messages"]
        while _has_answer(messages):
            messages.pop()
        return messages

    def preview(self) -> str:
        return super().preview() if self._files.head[0].line else ""  # not for --prompt

    def _show(self, item: RecordInput, prepared: PromptRequest) -> Iterator[str]:
        coder = self._generator.coder
        if isinstance(coder, Coder):
            yield f"first example: {show_content(coder.decode(prepared.prompt))}"
        else:
            yield describe_example(coder, prepared.prompt, (), show_content)
        messages = self._fields(item).get("messages")
        if messages and _has_answer(read_messages(messages)) and not self._began_without_bounds:
            yield "a final assistant message is a reference answer, and is not in the prompt"

    def _count(self, prepared: PromptRequest) -> TokenCounts:
        coder = self._generator.coder
        if isinstance(coder, Coder) or not self._files.head[0].line:
            return TokenCounts()
        return TokenCounts.of(coder, prepared.prompt)

    def _prepare(self, item: RecordInput) -> PromptRequest:
        settings, prompt = self._settings, self._prompt(item)
        return self._generator.request(
            read_messages(prompt) if self._fields(item).get("messages") else prompt,
            settings.max_tokens,
            self._sampling(item.row),
            chat=settings.chat,
            ignore_eos=settings.ignore_eos,
        )

    def is_continued(self) -> bool:
        """Return whether a completion continues its prompt, instead of replying to it."""
        coder, chat = self._generator.coder, self._settings.chat
        is_chat = self._has_messages or (self._generator.is_chat if chat is None else chat)
        return not is_chat and getattr(coder, "kind", "") != "seq2seq"

    def _batches(self, ready: Ready) -> Iterable[Ready]:
        ready = sorted(ready, key=lambda pair: len(pair[1].prompt))
        return (ready[low : low + self._batch] for low in range(0, len(ready), self._batch))

    def _run(self, batch: Ready) -> list[Completion]:
        return self._generator.complete([request for _, request in batch], self._settings.stop)

    def probe(self, inputs: list[RecordInput]) -> None:
        self._run([(inputs[0], replace(self._prepare(inputs[0]), max_tokens=1))])

    def open_stream(self, answers: KeptAnswers) -> ChunkStream:
        return _CompletionStream(self, self._generator, self._settings.stop, answers)

    def show_prompt(self, item: RecordInput) -> None:
        """Pass the text that a completion continues to `on_text`."""
        if self.on_text and self.is_continued():
            self.on_text(self._prompt(item))

    def _collect(self, items: list[RecordInput], completions: list[Completion]) -> Computed:
        prompts = [self._prompt(item) for item in items]
        columns = {
            "prompt": [p if isinstance(p, str) else _to_json(p) for p in prompts],
            "text": [completion.text for completion in completions],
            "finish_reason": [completion.reason for completion in completions],
            "tokens": np.array([completion.tokens for completion in completions]),
            "seed": np.array([self._sampling(item.row).seed for item in items], np.uint64),
        }
        return Computed([item.row for item in items], self._ids(items) | columns)


class _Answer(msgspec.Struct, array_like=True):
    """A kept completion, with the digest of its record."""

    digest: bytes
    completion: Completion


class _CompletionStream:
    """Feeds one engine with the prompts of consecutive chunks, and keeps each finished answer.

    If texts depend on their batch, the batches run one at a time, and a batch is repeated unless
    all of its answers were kept. A stop then changes no text.
    """

    def __init__(
        self,
        work: GenerationWork,
        generator: TextGenerator,
        stop: Sequence[str],
        answers: KeptAnswers,
    ) -> None:
        engine = generator.make_engine(on_error=self._note_error)
        if isinstance(engine, BatchingEngine):
            engine.expect(work.layout.samples)
        show = work.on_text
        on_text = None if show is None else lambda _, text: show(text)
        self._work = work
        self._answers = answers
        self._running = RunningCompletions(generator.coder, engine, stop, on_text)
        self._has_batches = generator.depends_on_batch
        self._capacity = 1 if self._has_batches else engine.capacity
        self._waiting: deque[Ready] = deque()
        self._records: dict[int, tuple[RecordInput, PromptRequest]] = {}  # running, by row
        self._is_alone = False  # whether the running batch has one record
        self._results: list[Computed | Failed] = []

    @property
    def wants_input(self) -> bool:
        pending = self._running.count + sum(map(len, self._waiting))
        return not self._results and pending < self._capacity

    def add(self, inputs: list[RecordInput]) -> None:
        batches, failed = self._work.prepare_chunk(inputs)
        self._results += failed
        for batch in batches:
            kept = {item.row: self._find_answer(item) for item, _ in batch}
            if self._has_batches and None in kept.values():
                kept = dict.fromkeys(kept)
            for record in batch:
                if (completion := kept[record[0].row]) is not None:
                    self._results.append(self._work.collect([record], [completion]))
            if missing := [record for record in batch if kept[record[0].row] is None]:
                self._waiting.append(missing)

    def _digest(self, item: RecordInput) -> bytes:
        return self._work.digest(range(item.row, item.row + 1), [item])

    def _find_answer(self, item: RecordInput) -> Completion | None:
        if (data := self._answers.take(item.row)) is None:
            return None
        answer = decode_msgpack(data, _Answer)
        return answer.completion if answer.digest == self._digest(item) else None

    def step(self) -> list[Computed | Failed]:
        if not self._results:
            self._submit()
            for row, completion in self._running.step().items():
                record = self._records.pop(row)
                answer = _Answer(self._digest(record[0]), completion)
                self._answers.keep(row, msgspec.msgpack.encode(answer))
                self._work.tokens += completion.tokens
                self._results.append(self._work.collect([record], [completion]))
        results, self._results = self._results, []
        return results

    def _submit(self) -> None:
        while self._waiting and not (self._has_batches and self._running.count):
            batch = self._waiting.popleft()
            self._is_alone = len(batch) == 1
            self._records |= {item.row: (item, request) for item, request in batch}
            self._work.show_prompt(batch[0][0])
            self._running.submit({item.row: request for item, request in batch})

    def _note_error(self, number: int, error: Exception) -> None:
        record = self._records.pop(self._running.drop(number))
        if isinstance(error, FATAL) or not isinstance(error, MpidlError):
            raise error
        if self._has_batches and not self._is_alone:  # another record may be the cause
            self._waiting.appendleft([record])
        else:
            self._results.append(self._work.fail(record[0], error))


def _has_answer(messages: list[dict[str, Any]]) -> bool:
    return len(messages) > 1 and messages[-1]["role"] == "assistant"


def _to_json(messages: Any) -> str:
    return json.dumps(messages, ensure_ascii=False, default=str)
