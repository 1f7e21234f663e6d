"""Generate text with a language model. Under mpirun, the prompts are split over the ranks.

A given seed produces the same completion regardless of the number of ranks and of other prompts.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from mpidl.cli.arguments import BackendName, Checkpoint, ModelRanks, opened_model
from mpidl.cli.command import Command, Duty, Flag, JsonObject
from mpidl.comm.context import Context, init
from mpidl.errors import ConfigError
from mpidl.files import reading
from mpidl.options import Positive

if TYPE_CHECKING:
    from mpidl.generation import Engine, Request, Sampling
    from mpidl.generation.text import Coder
    from mpidl.inference.predict import Predictor

Completions = dict[int, tuple[str, int]]  # request index -> (completion, token count)


class GenerateCommand(Command, frozen=True):
    """Options of `mpidl generate`.

    Attributes:
        prompt: Text to continue; may be given several times.
        prompts: A file with one prompt per line.
        tokenizer: The tokenizer of the training data: a file, a folder, or a model on the Hugging
            Face hub (default: tokens are bytes; for a transformers model, its own tokenizer).
        max_tokens: Maximum number of tokens to generate.
        temperature: Sampling temperature; 0 selects greedy decoding.
        top_k: Sample from the k most likely tokens; 0 disables the limit.
        top_p: Nucleus sampling: sample from the most likely tokens up to this total probability.
        seed: Random seed of the first completion; it is incremented for each further completion.
        texts: Number of completions per prompt.
        stop: Stop generating at this string, which must be a single token.
        cache: Dtype of the KV cache; int8 needs a quarter of the memory.
        repetition_penalty: Values above 1 make tokens that have already occurred less likely.
        ignore_eos: Continue past the end-of-text token instead of stopping there.
    """

    ACCESS = Duty(("checkpoint",), model="checkpoint", ranks=True)
    EXACTLY_ONE = ("prompt", "prompts")

    checkpoint: Checkpoint
    prompt: tuple[str, ...] = ()
    prompts: Annotated[Path | None, Flag(metavar="FILE")] = None
    tokenizer: Path | None = None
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

    def run(self) -> JsonObject:
        """Generate the completions. Collective."""
        with opened_model(self, init()) as opened:
            return {} if opened is None else _generate(self, *opened)


def _generate(args: GenerateCommand, predictor: Predictor, context: Context) -> dict[str, Any]:
    from mpidl.generation.pretrained import find_language_model

    args.audit.add_file("model.loaded", predictor.path)
    with context.fail_together("reading the prompts"):
        language_model = find_language_model(predictor.model)
        if language_model is None:
            _check_task(predictor, args.checkpoint)
        prompts = _prompts(args)
    is_streamed = language_model is None and len(prompts) * args.texts == 1 and not args.json
    if language_model is None:
        local, seconds = _run_engine(args, predictor, prompts, context, is_streamed)
    else:
        local, seconds = _run_transformers(args, predictor, language_model, prompts, context)
    parts = context.allgather_object((local, seconds), tuple[Completions, float])
    completions = {n: completion for part, _ in parts for n, completion in part.items()}
    rate = sum(count for _, count in completions.values()) / max(seconds for _, seconds in parts)
    args.audit.add("generate.result", texts=len(completions))
    results = [
        {"prompt": prompts[n // args.texts], "text": completions[n][0], "seed": args.seed + n}
        for n in sorted(completions)
    ]
    if context.is_root:
        for result in results if not args.json and not is_streamed else ():
            heading = f"--- seed {result['seed']}\n" if len(results) > 1 else ""
            print(f"{heading}{result['prompt']}{result['text']}")
        print(f"{rate:,.0f} tokens/s", file=sys.stderr)
    return {"texts": results, "tokens_per_second": rate}


def _run_engine(
    args: GenerateCommand,
    predictor: Predictor,
    prompts: list[str],
    context: Context,
    is_streamed: bool,
) -> tuple[Completions, float]:
    """Generate this rank's completions with a built-in model; also return the seconds taken."""
    from mpidl.generation import Engine
    from mpidl.generation.text import Coder, model_eos_tokens

    with context.fail_together("reading the prompts"):
        spec = predictor.spec
        known, eos = spec.features[0].reference, model_eos_tokens(predictor.config.model)
        coder = Coder(spec.target.classes or 0, args.tokenizer, known=known, eos=eos)
        requests = _requests(args, coder, prompts)
        make = predictor.make_decoder
        engine = Engine(predictor.model, cache=args.cache, make_decoder=make)
        indices = range(context.rank, len(requests), context.size)
        for number in indices:
            engine.submit(requests[number])
    start = time.perf_counter()
    with context.fail_together("generating"):
        generated = _decode_all(
            engine, coder, prompts[0] if is_streamed and context.is_root else None
        )
    seconds = time.perf_counter() - start
    return {indices[n]: (coder.decode(tokens), len(tokens)) for n, tokens in generated}, seconds


def _run_transformers(
    args: GenerateCommand,
    predictor: Predictor,
    language_model: Any,
    prompts: list[str],
    context: Context,
) -> tuple[Completions, float]:
    """Generate this rank's completions with a transformers model; also return the seconds taken."""
    from mpidl.generation.pretrained import PretrainedGenerator

    with context.fail_together("generating"):
        if args.cache != "float":
            what = "a transformers model does not support an int8 KV cache"
            raise ConfigError(what, option="--cache", remedy="omit the option")
        generator = PretrainedGenerator(predictor.model, language_model, args.tokenizer)
        stop = generator.stop_tokens(args.stop, eos=not args.ignore_eos)
        start = time.perf_counter()
        completions = {
            n: generator.complete(
                prompts[n // args.texts], args.max_tokens, _sampling(args, n), stop
            )
            for n in range(context.rank, len(prompts) * args.texts, context.size)
        }
    return completions, time.perf_counter() - start


def _check_task(predictor: Predictor, checkpoint: Path) -> None:
    """Raise `ConfigError` unless the model is a language model."""
    if not predictor.task.gives_tokens:
        raise ConfigError(
            f"the task {predictor.spec.task!r} cannot generate text",
            file=checkpoint,
            remedy="name a run of a language model, or use 'mpidl predict'",
        )


def _prompts(args: GenerateCommand) -> list[str]:

    if args.prompts is None:
        return list(args.prompt)
    with reading(args.prompts):
        try:
            lines = args.prompts.read_text(encoding="utf-8").splitlines()
        except UnicodeDecodeError as error:
            raise ConfigError(
                f"is not valid UTF-8: {error.reason} at byte {error.start}",
                file=args.prompts,
                option="--prompts",
                remedy="convert it (iconv -f latin1 -t utf-8)",
            ) from error
    prompts = [line for line in lines if line.strip()]
    if not prompts:
        raise ConfigError(
            "has no prompts", file=args.prompts, option="--prompts", remedy="write one per line"
        )
    return prompts


def _requests(args: GenerateCommand, coder: Coder, prompts: list[str]) -> list[Request]:
    from mpidl.generation import Request

    stop = [] if args.ignore_eos else list(coder.eos)
    for text in args.stop:
        tokens = coder.encode(text)
        if len(tokens) != 1:
            raise ConfigError(
                f"expected a single token, but {text!r} has {len(tokens)} tokens",
                option="--stop",
                remedy="choose a string that encodes to one token",
            )
        stop += tokens
    return [
        Request(
            coder.encode(prompt),
            args.max_tokens,
            _sampling(args, index * args.texts + number),
            frozenset(stop),
        )
        for index, prompt in enumerate(prompts)
        for number in range(args.texts)
    ]


def _sampling(args: GenerateCommand, number: int) -> Sampling:
    from mpidl.generation import Sampling

    seed = args.seed + number
    return Sampling(args.temperature, args.top_k, args.top_p, seed, args.repetition_penalty)


def _decode_all(
    engine: Engine, coder: Coder, prompt: str | None
) -> list[tuple[int, tuple[int, ...]]]:
    """Generate all submitted completions, and return (request index, tokens) for each.

    Args:
        prompt: If given, print this prompt, and then each token as it is generated.
    """
    from mpidl.generation.text import Stream

    completions: list[tuple[int, tuple[int, ...]]] = []
    stream = Stream(coder, before=coder.encode(prompt or ""))
    if prompt is not None:
        sys.stdout.write(prompt)
    while engine.busy:
        new_tokens, ended = engine.step()
        completions += [(request.number, request.tokens) for request in ended]
        if prompt is not None:
            for _, token in new_tokens:
                sys.stdout.write(stream.add(token))
            sys.stdout.flush()
    if prompt is not None:
        print(stream.rest())
    return completions
