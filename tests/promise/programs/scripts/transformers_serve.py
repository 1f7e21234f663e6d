"""The responses of a served language model."""

from _common import context, report
from _language import save_base
from _processes import serve

if context.rank == 0:
    save_base()
    with serve("base") as request:
        body = {"model": "m", "max_tokens": 4, "temperature": 0}
        messages = [{"role": "user", "content": "a b"}]
        chat = request("/v1/chat/completions", body | {"messages": messages})[1]
        text = request("/v1/completions", body | {"prompt": "c", "temperature": 1, "seed": 2})[1]
        report(
            chat=[chat["object"], chat["choices"][0]["message"]["content"]],
            text=[text["object"], text["choices"][0]["text"]],
            ends=[
                [r["choices"][0]["finish_reason"], r["usage"]["total_tokens"]] for r in (chat, text)
            ],
        )
