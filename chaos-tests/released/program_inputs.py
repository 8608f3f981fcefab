"""Writes the files that the frozen programs read. Tiny local models have the hub's names."""

import json
from pathlib import Path
from typing import Any

import torch
import transformers

api: Any = transformers
words = ["<eos>", "+", "=", *map(str, range(19))]
vocabulary = {word: index for index, word in enumerate(words)}
pipeline = {
    "version": "1.0",
    "added_tokens": [],
    "pre_tokenizer": {"type": "Whitespace"},
    "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "<eos>"},
}
Path("words.json").write_text(json.dumps(pipeline))
tokenizer = api.PreTrainedTokenizerFast(tokenizer_file="words.json", eos_token="<eos>")
template = "{% for turn in messages %}{{ turn.content }} <eos> {% endfor %}"
shape = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
shape |= {"vocab_size": len(words), "bos_token_id": 0, "eos_token_id": 0}
for name, config in {
    "openai-community/gpt2": api.GPT2Config(**shape),
    "HuggingFaceTB/SmolLM2-135M-Instruct": api.LlamaConfig(
        intermediate_size=8, tie_word_embeddings=True, **shape
    ),
    "two-heads": api.LlamaConfig(intermediate_size=8, **shape | {"num_attention_heads": 2}),
}.items():
    api.AutoModelForCausalLM.from_config(config).save_pretrained(name)
    tokenizer.chat_template = template if name.endswith("Instruct") else None
    tokenizer.save_pretrained(name)
torch.save(torch.arange(64).view(16, 4) % len(words), "tokens.pt")
Path("text.txt").write_text(" ".join(words * 8))
