"""Models of the Hugging Face Hub, against transformers and sentence-transformers.

These tests download 1.3 GB.
"""

import numpy as np
import pytest

from mpidl.generation import Sampling
from tests.paths import ROOT
from tests.support.inference.pretrained import opened, predict

pytestmark = [
    pytest.mark.peer,
    pytest.mark.usefixtures("online"),
    pytest.mark.needs("embeddings"),
    pytest.mark.slow,
]
transformers = pytest.importorskip("transformers")
PAGE = (ROOT / "docs/architecture.md").read_text()
TEXTS = [*PAGE.split(". ")[:40], PAGE, "", "  Größe  über 日本語\n"]  # the page is too long


def assert_equal(actual, expected):
    np.testing.assert_allclose(actual, expected, atol=1e-5, rtol=0)


def assert_same_classes(outputs, expected):
    assert outputs["class"].tolist() == [best["label"] for best in expected]
    assert_equal(outputs["probability"].max(1), [best["score"] for best in expected])


def test_embeddings(context):
    peer = pytest.importorskip("sentence_transformers")
    predictor = opened("sentence-transformers/all-MiniLM-L6-v2", context, truncate=True)
    expected = peer.SentenceTransformer(str(predictor.path), device="cpu").encode(TEXTS)
    assert_equal(predict(predictor, [{"text": text} for text in TEXTS])["embedding"], expected)


def test_text_classes(context):
    assert opened("distilbert/distilbert-base-uncased", context).about["pooling"] == "mean"
    name = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
    predictor, texts = opened(name, context, truncate=True), TEXTS[-12:]
    peer = transformers.pipeline("text-classification", str(predictor.path), device="cpu")
    outputs = predict(predictor, [{"text": text} for text in texts])
    assert_same_classes(outputs, peer(texts, truncation=True))


def test_images(context):
    from PIL import Image

    noise = np.random.default_rng(0).integers(0, 256, (90, 130, 3), np.uint8)
    images = [Image.fromarray(noise), Image.radial_gradient("L")]
    records = [{"image": image} for image in images]
    predictor = opened("google/vit-base-patch16-224", context)
    peer = transformers.pipeline("image-classification", str(predictor.path), device="cpu")
    assert_same_classes(predict(predictor, records), [scores[0] for scores in peer(images)])
    predictor = opened("facebook/dinov2-small", context)
    peer = transformers.pipeline("image-feature-extraction", str(predictor.path), device="cpu")
    expected = np.concatenate(peer(images, pool=True))
    np.testing.assert_allclose(predict(predictor, records)["embedding"], expected, atol=1e-4)


@pytest.mark.parametrize(("dtype", "engine"), [("", "transformers"), ("float32", "auto")])
def test_greedy_replies(context, dtype, engine):
    """In bf16, the paged engine rounds differently, which changes one of these replies."""
    predictor = opened("HuggingFaceTB/SmolLM2-135M-Instruct", context, dtype=dtype, engine=engine)
    model = transformers.AutoModelForCausalLM.from_pretrained(predictor.path, dtype=dtype or "auto")
    tokenizer = transformers.AutoTokenizer.from_pretrained(predictor.path)
    turns = {"system": "Be brief.", "user": "Name three fruits."}.items()
    chats = [[{"role": "user", "content": "What is the capital of France?"}]]
    chats.append([{"role": role, "content": content} for role, content in turns])
    generator = predictor.generator()
    replies = generator.complete([generator.request(chat, 16, Sampling(0)) for chat in chats])
    for chat, reply in zip(chats, replies, strict=True):
        inputs = tokenizer.apply_chat_template(
            chat, add_generation_prompt=True, return_tensors="pt"
        )
        tokens = model.generate(**inputs, max_new_tokens=16)[0, inputs["input_ids"].shape[1] :]
        assert reply.text == tokenizer.decode(tokens, skip_special_tokens=True)
    assert "Paris" in replies[0].text
