"""`generate` answers records with a run whose data was tokenized with the chat template."""

from _common import report, write
from _language import fine_tune, generate

fine_tune([[1, 2 + word, 0, 1, 7 - word, 0] for word in range(6)])
write("prompts.csv", "id,prompt\n1,a\n2,b c\n3,f\n")
report(
    chat=generate("--prompts prompts.csv --temperature 0"),
    sampled=generate("--prompts prompts.csv --no-chat --seed 3 --stop c"),
)
