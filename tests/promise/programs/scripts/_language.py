"""A tiny language model whose tokenizer has a chat template, and runs that fine-tune it."""

import torch
import transformers
from _common import command, context, write
from tokenizers import Tokenizer, models, pre_tokenizers

TEMPLATE = (
    "{% for m in messages %}<turn> {{ m.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}<turn>{% endif %}"
)
MODULE = """
import torch, transformers

rows = torch.tensor({rows})

class Tuned(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.model = transformers.AutoModelForCausalLM.from_pretrained("base")

    def training_step(self, batch):
        return self.model(input_ids=batch, labels=batch).loss
"""
# One global batch makes the result independent of the sample order.
CONFIG = """
data = {train = "tuned.py:rows"}
model = {name = "tuned.py:Tuned"}
optim = {lr = 0.01}
train = {epochs = 1, global_batch = 6, micro_batches = 2, output = "run"}
"""


def save_base():
    words = {word: index for index, word in enumerate(["<end>", "<turn>", *"abcdef"])}
    core = Tokenizer(models.WordLevel(words, "<end>"))
    core.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<end>")
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained("base")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=8, eos_token_id=0, num_hidden_layers=1, **sizes)
    model = transformers.LlamaForCausalLM(config)
    torch.manual_seed(0)
    for tensor in model.parameters():
        tensor.data = torch.rand_like(tensor) - 0.5 if tensor.ndim == 2 else tensor.data
    model.save_pretrained("base")


def fine_tune(rows):
    if context.rank == 0:
        save_base()
    write("tuned.py", MODULE.format(rows=rows))
    write("run.toml", CONFIG)
    command("train run.toml")


def generate(options):
    result = command(f"generate run --max-tokens 6 --ignore-eos {options}")
    return [[row["prompt"], row["text"]] for row in result.get("texts", [])]
