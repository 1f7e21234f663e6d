"""The unmodified `openai` client, against the same tiny models in transformers."""

from __future__ import annotations

import asyncio
import json

import numpy as np
import pytest

from tests.support.tiny_models import LENGTH, draw_texts, save_tiny
from tests.unit.serving.served import serve

openai, httpx = pytest.importorskip("openai"), pytest.importorskip("httpx2")
pytestmark = [
    pytest.mark.peer,
    pytest.mark.filterwarnings("ignore:deprecated"),
    pytest.mark.slow,
]  # completions
GREEDY = {"temperature": 0, "max_tokens": 8}


def with_client(folder, context, test):
    """Serve each subfolder as a model, and run a test that takes a client without a socket."""
    lines = [f"models.{path.name}.path = {json.dumps(path.name)}" for path in folder.iterdir()]
    (folder / "models.toml").write_text("\n".join(lines))

    async def run(served):
        http = httpx.AsyncClient(transport=httpx.ASGITransport(served.application))
        options = {"base_url": "http://127.0.0.1/v1", "api_key": "unused", "max_retries": 0}
        async with openai.AsyncOpenAI(http_client=http, **options) as client:
            await test(client)

    serve(folder / "models.toml", context, run, backend="auto")


def generate(model, ids):
    """Return the greedy completion of a batch of one prompt, and its finish reason."""
    tokens = model.generate(ids, max_new_tokens=8, do_sample=False)[0].tolist()
    tokens = tokens[1 if model.config.is_encoder_decoder else ids.shape[1] :]
    return (
        (tokens[:-1], "stop")
        if np.isin(tokens[-1], model.config.eos_token_id)
        else (tokens, "length")
    )


def test_chat_whole_and_streamed(tmp_path, context):
    model, tokenizer = save_tiny(
        tmp_path / "chat", "LlamaForCausalLM", eos_token_id=[1, 5, 6, 7, 8]
    )

    async def check(client, text):
        messages = [{"role": "system", "content": "s"}, {"role": "user", "content": text}]
        prompt = tokenizer.apply_chat_template(
            messages, add_generation_prompt=True, return_tensors="pt"
        )["input_ids"]
        tokens, reason = generate(model, prompt)
        request = {"model": "chat", "messages": messages} | GREEDY
        reply = await client.chat.completions.create(**request)
        openai.types.chat.ChatCompletion.model_validate(reply.to_dict())  # the client is lenient
        (choice,) = reply.choices
        assert (choice.message.content, choice.finish_reason) == (tokenizer.decode(tokens), reason)
        counts = reply.usage.prompt_tokens, reply.usage.completion_tokens
        assert counts == (prompt.shape[1], len(tokens))

        options = {"stream_options": {"include_usage": True}}
        async with client.chat.completions.stream(**request, **options) as stream:
            streamed = (await stream.until_done()).current_completion_snapshot
        assert streamed.choices[0].message.content == choice.message.content
        assert (streamed.choices[0].finish_reason, streamed.usage) == (reason, reply.usage)
        return reason, [*messages, choice.message, {"role": "user", "content": "a"}]

    async def test(client):
        client_checks = (check(client, text) for text in draw_texts(12, 6))
        reasons, conversations = zip(*await asyncio.gather(*client_checks), strict=True)
        assert set(reasons) == {"stop", "length"}
        reply = await client.chat.completions.create(model="chat", messages=conversations[0])
        assert reply.usage.total_tokens <= LENGTH
        long = [{"role": "user", "content": "a " * LENGTH}]
        with pytest.raises(openai.BadRequestError) as caught:
            await client.chat.completions.create(model="chat", messages=long, stream=True)
        assert (caught.value.code, caught.value.param) == ("context_length_exceeded", "messages")
        with pytest.raises(openai.NotFoundError, match="chat"):
            await client.chat.completions.create(model="other", messages=long)

    with_client(tmp_path, context, test)


def test_completions_of_decoders_and_of_encoder_decoders(tmp_path, context):
    names = {"gpt": "GPT2LMHeadModel", "t5": "T5ForConditionalGeneration"}
    models = {name: save_tiny(tmp_path / name, names[name], template=None) for name in names}
    prompts = draw_texts(4)

    async def test(client):
        assert {model.id async for model in client.models.list()} == set(names)
        for name, (model, tokenizer) in models.items():
            reply = await client.completions.create(model=name, prompt=prompts, **GREEDY)
            for prompt, choice in zip(prompts, reply.choices, strict=True):
                tokens, reason = generate(model, tokenizer(prompt, return_tensors="pt").input_ids)
                expected = tokenizer.decode(tokens, skip_special_tokens=name == "t5")
                assert (choice.text.strip(), choice.finish_reason) == (expected, reason)
            with pytest.raises(openai.BadRequestError, match="template"):
                await client.chat.completions.create(
                    model=name, messages=[{"role": "user", "content": "a"}]
                )
            with pytest.raises(openai.BadRequestError, match="embeddings"):
                await client.embeddings.create(model=name, input="a")

    with_client(tmp_path, context, test)


def test_embeddings(tmp_path, context):
    model, tokenizer = save_tiny(tmp_path / "bert", "BertModel")
    texts = draw_texts(40)  # more than a batch
    states = [model(**tokenizer(text, return_tensors="pt")).last_hidden_state for text in texts]
    expected = [state[0].mean(0).detach() for state in states]

    async def test(client):
        for options in {}, {"encoding_format": "float", "dimensions": 32}:  # the default is base64
            reply = await client.embeddings.create(model="bert", input=texts, **options)
            np.testing.assert_allclose([row.embedding for row in reply.data], expected, atol=1e-5)
            assert reply.usage.prompt_tokens == sum(state.shape[1] for state in states)
        for options, code in (
            ({"input": [*texts, "a " * (LENGTH + 1)]}, "context_length_exceeded"),
            ({"input": "a", "dimensions": 8}, "unsupported_parameter"),
        ):
            with pytest.raises(openai.BadRequestError) as caught:
                await client.embeddings.create(model="bert", **options)
            assert caught.value.code == code
        with pytest.raises(openai.BadRequestError, match="generate"):
            await client.completions.create(model="bert", prompt="a")

    with_client(tmp_path, context, test)
