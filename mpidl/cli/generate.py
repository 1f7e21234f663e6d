"""Generate text with a language model. Under mpirun, the prompts are split over the ranks.

A given seed produces the same completion on any number of ranks. With --out, repeat the command to
resume an interrupted job.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from mpidl.cli.arguments import (
    BackendName,
    ModelName,
    ModelRanks,
    Plaintext,
    Recipients,
    RecordFlags,
)
from mpidl.cli.batch import ErrorFile, Overwrite, Restart, describe_code, run_job, use_model
from mpidl.cli.command import Command, Duty, Flag, JsonObject
from mpidl.cli.model_flags import LanguageModelFlags
from mpidl.comm.context import Context, init
from mpidl.errors import DataError, MpidlError
from mpidl.inference.results.output import SUFFIXES
from mpidl.options import Positive

if TYPE_CHECKING:
    from mpidl.importers.records.files import RecordFiles
    from mpidl.inference.inputs.records import RecordMapping
    from mpidl.inference.jobs.job import PredictionJob
    from mpidl.inference.jobs.prompts import GenerationWork
    from mpidl.inference.predict import Predictor


class GenerateCommand(Command, frozen=True):
    """Options of `mpidl generate`.

    Attributes:
        prompt: Text to continue; may be given several times.
        prompts: A file with one prompt per line, or a file or folder of JSON, CSV or Parquet
            records with the field "prompt" or "messages"; may be given several times.
        max_tokens: Maximum number of tokens to generate.
        temperature: Sampling temperature; 0 selects greedy decoding.
        top_k: Sample from the k most likely tokens; 0 disables the limit.
        top_p: Nucleus sampling: sample from the most likely tokens up to this total probability.
        seed: Random seed of the first completion; it is incremented for each further completion.
        texts: Number of completions per prompt.
        stop: Stop generating at this string; may be given several times.
        cache: Dtype of the KV cache; int8 needs a quarter of the memory.
        repetition_penalty: Values above 1 make tokens that have already occurred less likely.
        ignore_eos: Continue past the end-of-text token instead of stopping there.
        chat: Pass prompts through the chat template (default: if the model has one, unless it is
            a run that was trained without it).
        out: Write the completions to this file instead of printing them.
    """

    ACCESS = Duty(("checkpoint",), model="checkpoint", data=("prompts",), ranks=True)
    EXACTLY_ONE = ("prompt", "prompts")

    checkpoint: ModelName
    prompt: tuple[str, ...] = ()
    prompts: Annotated[tuple[Path, ...], Flag(metavar="FILE")] = ()
    max_tokens: int = 200
    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0
    texts: Annotated[Positive, Flag(metavar="N", alias="--num-samples")] = 1
    stop: tuple[str, ...] = ()
    cache: Literal["float", "int8"] = "float"
    parallel: ModelRanks = ""
    backend: BackendName = "auto"
    repetition_penalty: float = 1.0
    ignore_eos: bool = False
    chat: bool | None = None
    out: Annotated[Path | None, Flag(known=SUFFIXES)] = None
    overwrite: Overwrite = False
    restart: Restart = False
    errors: ErrorFile = None
    reading: RecordFlags = RecordFlags()
    seal_for: Recipients = ()
    plaintext: Plaintext = False
    model: LanguageModelFlags = LanguageModelFlags()

    def run(self) -> JsonObject:
        """Generate the completions. Collective."""
        return use_model(self, init(), lambda *opened: _Generation(self, *opened).run())


class _Generation:
    """Runs the batch job of the command, and prints its completions unless they go to a file."""

    def __init__(self, args: GenerateCommand, predictor: Predictor, context: Context) -> None:
        from mpidl.inference.jobs.choice import PredictionSettings
        from mpidl.inference.jobs.job import PredictionJob

        self._args, self._predictor, self._context = args, predictor, context
        options: dict[str, Any] = {"seal_for": args.seal_for, "errors": args.errors, "ids": "first"}
        settings = PredictionSettings(overwrite=args.overwrite, **options)
        self._job = PredictionJob(predictor, settings, context, self._open)

    def _open_prompts(
        self, paths: Sequence[Path], resources: ExitStack
    ) -> tuple[RecordFiles, RecordMapping]:
        """Return the records, and the field of each input. Collective."""
        from mpidl.importers.records.binary import HeldRecords
        from mpidl.importers.records.files import RecordFiles
        from mpidl.inference.inputs.records import RecordMapping, choose_fields, open_record_files

        args = self._args
        context = self._context
        predictor = self._predictor
        with context.fail_together("reading the command line"):
            options = args.reading.for_source()

        prompts: Sequence[str] = args.prompt
        if paths and not prompts:
            try:
                files = resources.enter_context(
                    open_record_files(paths, options, context, predictor)
                )
                return files, choose_fields(files, "prompt", options, context, predictor)
            except DataError as error:
                if error.option == "--text":
                    remedy = f"{error.remedy}. For one prompt per line, end the name in .txt"
                    raise error.replace(remedy=remedy) from None
                raise
        files = RecordFiles(HeldRecords.of_prompts(prompts))
        if options.get("template"):
            return files, choose_fields(files, "prompt", options, context, predictor)
        return files, RecordMapping({"prompt": "prompt"})

    def _open(self, paths: Sequence[Path], resources: ExitStack) -> GenerationWork:
        from mpidl.generation import Sampling
        from mpidl.inference.jobs.prompts import PROMPT_BYTES, GenerationSettings, GenerationWork

        args, predictor, context = self._args, self._predictor, self._context
        files, mapping = self._open_prompts(paths, resources)
        mapping.scan(files, context, PROMPT_BYTES * max(args.max_tokens, 1))
        with context.fail_together("reading the prompts"):
            sampling = Sampling(
                args.temperature, args.top_k, args.top_p, args.seed, args.repetition_penalty
            )
            settings = GenerationSettings(
                sampling,
                args.max_tokens,
                args.texts,
                args.stop,
                args.chat,
                args.ignore_eos,
                args.cache,
            )
            ranks = 0 if args.out else context.size
            self._work = work = GenerationWork(predictor, files, mapping, settings, ranks)
        if work.layout.samples == 1 and not (args.json or args.out):
            work.on_text = partial(print, end="", flush=True)
        self._start = time.perf_counter()
        return work

    def run(self) -> dict[str, Any]:
        """Generate, and return the result for --json. Collective."""
        args, context = self._args, self._context
        try:
            result, summary = run_job(args, self._job, args.prompts, "generating")
        except MpidlError as error:
            if error.agreed and self._job.memory is not None:
                self._print(self._job)
            raise
        seconds = time.perf_counter() - self._start
        rate = sum(context.allgather_object(self._work.tokens, int)) / seconds
        count = result.samples - result.bad
        summary["tokens_per_second"] = rate
        if args.out is None:
            summary["texts"] = self._print(self._job)
        elif result.complete:
            args.audit.add_file("generate.written", args.out, samples=count)
            summary["samples"] = count
            if context.is_root and not args.json:
                print(f"{count:,} completions written to {args.out}{describe_code(self._job)}")
        if result.complete:
            args.audit.add("generate.result", texts=count)
        if context.is_root:
            print(f"{rate:,.{2 if rate < 10 else 0}f} tokens/s", file=sys.stderr)
        return summary

    def _print(self, job: PredictionJob) -> list[dict[str, Any]]:
        """Print the finished completions of all ranks, and return them. Collective."""
        assert job.memory is not None
        job.memory.verify()
        rows, work, keys = list(job.memory.rows()), self._work, job.memory.layout.keys
        for row in () if self._args.json else rows:
            heading = f"--- seed {row['seed']}\n" if work.layout.samples > 1 else ""
            prompt = row["prompt"] if work.is_continued() else ""
            print("" if work.on_text else f"{heading}{prompt}{row['text']}")
        names = [name for name in (*keys, "prompt", "text", "seed") if rows and name in rows[0]]
        return [{name: row[name] for name in names} for row in rows]
