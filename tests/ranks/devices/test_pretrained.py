"""Hugging Face models on the emulated GPU: fine-tuning, resume, generation and memory errors."""

from contextlib import closing

import pytest

from tests.gpu import mock_torch

torch = pytest.importorskip("torch")

import mpidl  # noqa: E402
from mpidl.cli.main import main  # noqa: E402
from mpidl.config import build_config  # noqa: E402
from mpidl.errors import BackendError  # noqa: E402
from mpidl.generation import Request, Sampling  # noqa: E402
from mpidl.generation.engine import BatchingEngine  # noqa: E402
from mpidl.inference import sharded_weights  # noqa: E402
from mpidl.inference.model_group import ModelGroup, read_sizes  # noqa: E402
from mpidl.train.trainer import Trainer  # noqa: E402
from tests.ranks.optimization.runs import History  # noqa: E402
from tests.support.devices.memory import exhaust  # noqa: E402
from tests.support.devices.meter import Meter  # noqa: E402
from tests.support.raising import raises  # noqa: E402
from tests.support.tiny_decoders import draw_prompts, run_requests, save_decoder  # noqa: E402
from tests.support.tiny_models import draw_texts  # noqa: E402
from tests.unit.finetune import bases  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device"),
    pytest.mark.environments("cuda", "rocm"),
    pytest.mark.slow,
]


@pytest.fixture(autouse=True)
def _needs_peft():
    pytest.importorskip("peft")


def prepare(context, folder, kind, records, options="", dtype="float32"):
    def write():
        bases.save_base(folder / "base", kind, dtype=dtype)
        bases.write_records(folder / "records.jsonl", records)

    context.on_root(write, "saving the model")
    assert not main(f"shard {folder}/records.jsonl --out {folder}/data {options}".split())


def train(context, folder, backend, model, observers, *, steps=0, **sections):
    """Train a LoRA run with 8 steps, or resume it."""
    output = folder / backend
    tree = sections | {
        "data": {"train": str(folder / "data")},
        "model": model | {"base": str(folder / "base"), "lora_rank": 2},
        "train": {"epochs": 1, "global_batch": 2, "max_steps": steps, "output": str(output)},
        "backend": {"name": backend},
    }
    with closing(Trainer(build_config(tree, "test"), context, observers=observers)) as trainer:
        trainer.prepare(resume=any(output.glob("checkpoints/*.h5")))
        trainer.run()
    return output


def test_a_step_on_a_16_bit_base_waits_once_in_mpidl(context, shared_path):
    records = [{"text": text, "label": len(text) % 3} for text in draw_texts(16)]
    prepare(context, shared_path, "bert", records, "--label label", "bfloat16")
    model, meter = {"name": "mpidl.finetune.modules:Classifier", "labels": [*"abc"]}, Meter()
    train(context, shared_path, "torch", model, [meter])
    waits = [
        sum(count for place, count in cost.waits.items() if "transformers/" not in place)
        for cost in meter.costs[4:7]
    ]
    assert sorted(waits)[:2] == [1, 1], waits  # pass 8 also checks the frozen weights


def test_a_sharded_language_model_resumes_and_generates(context, shared_path, monkeypatch):
    prepare(context, shared_path, "llama", [{"messages": c} for c in 2 * bases.draw_chats()])
    model, expected, actual = {"name": "mpidl.finetune.modules:CausalLM"}, History(), History()
    on_cpu = train(context, shared_path, "numpy", model, [expected], steps=3)
    sync = {"strategy": "zero", "stage": 3, "bucket_mib": 0.02}
    for steps in 2, 3:
        on_gpu = train(context, shared_path, "torch", model, [actual], steps=steps, sync=sync)
    assert [s.loss for s in actual.steps] == pytest.approx([s.loss for s in expected.steps], 1e-5)

    def generate(predictor):
        generator, greedy = predictor.generator(), Sampling(temperature=0)
        texts = draw_texts(2, seed=context.rank)
        return generator.complete([generator.request(text, 3, greedy) for text in texts])

    monkeypatch.setattr(sharded_weights, "BUCKET_MIB", 0.02)
    sharded = sharded_weights.ShardedPredictor(on_gpu, context, context.size)
    with sharded.context.fail_together("generating"):
        completions = generate(sharded)
    assert sharded.ops.name == "torch" and sharded.loaded.placement.weights.sharded
    assert completions == generate(mpidl.Predictor(on_cpu, context, backend="numpy"))

    monkeypatch.setattr(torch.nn.Embedding, "forward", exhaust)
    with raises(BackendError, match="GPU memory"), sharded.context.fail_together("generating"):
        generate(sharded)


@pytest.mark.parametrize("name", ["mistral", "gemma2"])
def test_the_device_calls_of_a_pass_do_not_depend_on_its_sequences(context, tmp_path, name):
    save_decoder(tmp_path, name)
    requests = [
        Request(prompt, 4, Sampling(seed % 2, top_p=0.9, seed=seed))
        for seed, prompt in enumerate(draw_prompts(12, 30))
    ]
    on_cpu, on_gpu = (
        mpidl.Predictor(tmp_path, context, backend=backend).generator().make_engine()
        for backend in ("numpy", "torch")
    )
    assert isinstance(on_gpu, BatchingEngine)
    assert run_requests(on_gpu, requests) == run_requests(on_cpu, requests)

    def count_operators(batch):
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            run_requests(on_gpu, batch)
        return sum(event.cpu_parent is None for event in profile.events())

    assert count_operators(requests[:2]) == count_operators(requests)


@pytest.mark.parametrize("sizes", ["tensor=2", "pipeline=2"])
def test_a_split_decoder_generates_as_on_a_cpu(context, shared_path, sizes):
    context.on_root(lambda: save_decoder(shared_path, "qwen2"), "saving the model")
    requests = [Request(prompt, 4, Sampling(0)) for prompt in draw_prompts(3)]
    group = ModelGroup(context, read_sizes(sizes))
    if not group.is_lead:
        group.follow()
        tokens = None
    else:
        try:
            split = group.open(shared_path, "torch")
            assert split.loaded.device.kind == "cuda"
            tokens = run_requests(split.generator().make_engine(), requests)
        finally:
            group.end()
    whole = mpidl.Predictor(shared_path, context, backend="numpy").generator().make_engine()
    assert context.bcast_object(tokens, list[tuple[int, ...]]) == run_requests(whole, requests)
