"""Packed batches of each supported architecture, against the padded batch."""

import pytest

pytestmark = pytest.mark.peer
torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
NAMES = ["Bert", "Roberta", "XLMRoberta", "Camembert", "DistilBert", "MPNet", "Albert", "Electra"]


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_packing_changes_no_output(name):
    from mpidl.models.pretrained.packing import packing, supports_packing

    torch.manual_seed(0)
    kind = getattr(transformers, f"{name}ForSequenceClassification")
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = kind(kind.config_class(vocab_size=30, initializer_range=0.3, **sizes)).eval()
    mask = torch.arange(20) < torch.tensor([20, 9, 8, 3, 1])[:, None]
    tokens = torch.randint(3, 30, mask.shape).where(mask, model.config.pad_token_id)
    inputs = {"input_ids": tokens, "attention_mask": mask.long()}
    if hasattr(model.config, "type_vocab_size"):
        inputs["token_type_ids"] = torch.randint(2, mask.shape)
    for module, kept in (model, slice(None)), (model.base_model, mask):
        assert supports_packing(module)
        with packing(module, inputs) as packed:
            actual = module(**packed)[0]
        assert packed["input_ids"].numel() < 50
        torch.testing.assert_close(actual[kept], module(**inputs)[0][kept], atol=1e-4, rtol=1e-4)
