"""Generation with transformers models, against their `generate` on one prompt at a time."""

import copy
import gc
import threading
from dataclasses import replace

import pytest

from mpidl.errors import ConfigError, DataError
from mpidl.generation import Sampling
from mpidl.inference.predict import Predictor
from mpidl.inference.source import ModelOptions
from mpidl.models.pretrained.processor import Processor
from tests.support.raising import raises
from tests.support.tiny_models import LENGTH, draw_texts, save_tiny

pytestmark = [pytest.mark.peer, pytest.mark.slow]
torch = pytest.importorskip("torch")
GREEDY = Sampling(temperature=0)
PROMPTS = draw_texts(20, longest=LENGTH - 4)  # some reach the context length


@pytest.mark.parametrize(
    ("architecture", "dtype"),
    [
        ("LlamaForCausalLM", "float32"),
        ("LlamaForCausalLM", "bfloat16"),
        ("GPT2LMHeadModel", "float32"),
        ("T5ForConditionalGeneration", "float32"),
    ],
)
def test_greedy_text_equals_transformers(tmp_path, context, architecture, dtype):
    model, tokenizer = save_tiny(tmp_path, architecture, dtype=dtype)
    model.generation_config.repetition_penalty = 1.3  # which the engine must apply too
    model.generation_config.save_pretrained(tmp_path)
    # In 16 bits, only the same kernels give the same text; the next test covers the paged engine.
    loading = ModelOptions(engine="auto" if dtype == "float32" else "transformers")
    generator = Predictor(tmp_path, context, options=loading).generator()
    is_seq2seq = "T5" in architecture
    requests = [generator.request(prompt, 6, GREEDY, chat=False) for prompt in PROMPTS]
    for prompt, completion in zip(PROMPTS, generator.complete(requests), strict=True):
        ids = tokenizer(prompt)["input_ids"]
        start = 1 if is_seq2seq else len(ids)
        options = {"attention_mask": torch.ones(1, len(ids)), "do_sample": False}
        limit = min(6, LENGTH - start)
        new = model.generate(torch.tensor([ids]), max_new_tokens=limit, **options)[0, start:]
        reason, new = "stop" if new[-1] == 1 else "length", new[new != 1]
        assert completion.text.strip() == tokenizer.decode(new, skip_special_tokens=is_seq2seq)
        assert (completion.tokens, completion.reason) == (len(new), reason)
        assert completion.prompt_tokens == len(ids)


def test_paged_logits_in_16_bits_are_as_accurate_as_transformers(tmp_path, context, monkeypatch):
    """Padded keys change the order of sums, which can swap two tokens that are one ulp apart."""
    model, _ = save_tiny(tmp_path, "LlamaForCausalLM", dtype="bfloat16")
    exact = copy.deepcopy(model).float()
    generator = Predictor(tmp_path, context).generator()
    errors = []

    def compare(sampling, logits, number, previous):
        ids = torch.tensor([previous])
        rounded = torch.stack([torch.tensor(logits), model(ids).logits[0, -1].float()])
        errors.append((rounded - exact(ids).logits[0, -1]).norm(dim=1))
        return int(logits.argmax())

    monkeypatch.setattr(Sampling, "choose", compare)
    sampling = Sampling(0, repetition_penalty=2)  # so that `choose` gets the previous tokens
    generator.complete([generator.request(prompt, 6, sampling, chat=False) for prompt in PROMPTS])
    paged, plain = torch.stack(errors).T
    assert paged.mean() < 1.2 * plain.mean() and paged.max() < 2 * plain.max()


@pytest.fixture(params=["auto", "transformers"])
def generator(tmp_path, context, request):
    save_tiny(tmp_path, "LlamaForCausalLM")
    return Predictor(tmp_path, context, options=ModelOptions(engine=request.param)).generator()


def test_the_chat_template_is_applied(generator, tmp_path, context):
    expected = generator.coder.encode("<user> a b <end> <assistant>")
    messages = [{"role": "user", "content": "a b"}]
    assert generator.request("a b", 3, GREEDY).prompt == expected
    assert generator.request(messages, 3, GREEDY).prompt == expected
    assert Processor.from_files(generator.coder.files()).encode_chat(messages) == expected
    for invalid in ([], [{"role": "user"}], [{"role": "user", "content": 3}], ["a"]):
        with raises(DataError):
            generator.request(invalid, 3, GREEDY)
    with raises(ConfigError, match="context length"):
        generator.request("a " * LENGTH, 3, GREEDY, chat=False)
    (tmp_path / "chat_template.jinja").unlink()
    plain = Predictor(tmp_path, context).generator()
    assert len(plain.request("a b", 3, GREEDY).prompt) == 2
    with raises(ConfigError, match="chat template"):
        plain.request(messages, 3, GREEDY)


def test_a_mixture_of_experts_generates_without_its_router_loss(tmp_path, context):
    model, _ = save_tiny(tmp_path, "MixtralForCausalLM")
    generator = Predictor(tmp_path, context).generator()
    request = generator.request("a b", 3, GREEDY, chat=False, ignore_eos=True)
    model.config.output_router_logits = False
    tokens = model.generate(torch.tensor([request.prompt]), max_new_tokens=3, eos_token_id=None)
    assert "a b" + generator.complete([request])[0].text == generator.coder.decode(tokens[0])


def test_samples_do_not_depend_on_the_batch(generator):
    requests = [
        generator.request(prompt, 8, Sampling(0.9, 0, 0.9, seed, 1 + seed % 2), ignore_eos=True)
        for seed, prompt in enumerate(draw_texts(7))
    ]
    pieces = [""] * len(requests)

    def collect(index, text):
        pieces[index] += text

    together = generator.complete(requests, on_text=collect)
    assert together == [generator.complete([request])[0] for request in requests]
    assert pieces == [completion.text for completion in together]
    stop = " ".join(together[0].text.split()[3:5])
    (stopped,) = generator.complete(requests[:1], [stop])
    assert (stopped.text, stopped.reason) == (together[0].text.partition(stop)[0], "stop")


def test_a_request_resumes_on_another_fallback_engine_and_leaves_no_thread(tmp_path, context):
    def run(engine, steps):
        return [token for _ in range(steps) for _, token in engine.step()[0]]

    save_tiny(tmp_path, "LlamaForCausalLM")
    generator = Predictor(
        tmp_path, context, options=ModelOptions(engine="transformers")
    ).generator()
    threads = set(threading.enumerate())
    request = generator.request("a b", 8, Sampling(seed=3), ignore_eos=True)
    engines = [generator.make_engine() for _ in range(3)]
    engines[0].submit(request)
    tokens = run(engines[0], 8)
    engines[1].submit(replace(request, written=tokens[:3]))
    assert len(tokens) == 8 and run(engines[1], 7) == tokens[3:7]
    number = engines[2].submit(request)
    run(engines[2], 2)
    engines[2].cancel(number)
    assert [engine.busy for engine in engines] == [False, True, False]
    engines.clear()
    gc.collect()
    assert set(threading.enumerate()) <= threads


def test_a_failed_pass_is_reported_for_its_requests(tmp_path, context):
    model, _ = save_tiny(tmp_path, "LlamaForCausalLM")
    model.model.embed_tokens.weight.data[5] = torch.nan  # the token "a"
    model.save_pretrained(tmp_path)
    generator, failed = Predictor(tmp_path, context).generator(), []
    engine = generator.make_engine(on_error=lambda number, error: failed.append(number))
    for prompt in ("b", "a"):
        engine.submit(generator.request(prompt, 1, GREEDY, chat=False))
    assert [finished.number for finished in engine.step()[1]] == [0] and failed == [1]
    assert not engine.busy
