"""Renders prompts with every chat template that TRL ships, and hashes the results."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

TURNS = [
    {"role": "user", "content": "First?"},
    {"role": "assistant", "content": "One."},
    {"role": "user", "content": "And then,\nGröße 3 × 9?  "},
]
PROMPTS = [
    "What is 17 + 25?",
    "  Spaces, a\ttab and 你好 👩‍🔧\n\n",
    [{"role": "user", "content": "Count to 3."}],
    [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Why?"}],
    TURNS,
]


def made_up_tokenizer(chat_template=None):
    """Build a byte-level tokenizer with the special tokens of several model families."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    words = Tokenizer(models.BPE(vocab={letter: index for index, letter in enumerate(letters)}, merges=[]))
    words.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    words.decoder = decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=words, bos_token="<s>", eos_token="<|endoftext|>", pad_token="<pad>"
    )
    special = ["<|im_start|>", "<|im_end|>", "<|eot_id|>", "<start_of_turn>", "<end_of_turn>", "[INST]", "[/INST]"]
    tokenizer.add_special_tokens({"additional_special_tokens": special})
    tokenizer.chat_template = chat_template
    return tokenizer


def trl_templates() -> dict[str, str]:
    """Return TRL's chat templates by file name."""
    import trl

    folder = Path(trl.__file__).parent / "chat_templates"
    return {path.stem: path.read_text(encoding="utf-8") for path in sorted(folder.glob("*.jinja"))}


def renderings(folder: Path) -> dict[str, dict[str, list[str]]]:
    """Map each template to its hash and, for each prompt, the hash of its tokens or "refused"."""
    from quorum.configs.schema import DataSection, DataSource
    from quorum.data.prompts.loading import load_prompts
    from quorum.errors import DataError

    tokenizer, found = made_up_tokenizer(), {}
    sources = []
    for index, prompt in enumerate(PROMPTS):
        (folder / f"{index}.jsonl").write_text(json.dumps({"prompt": prompt}) + "\n", encoding="utf-8")
        sources.append(DataSource(path=str(folder / f"{index}.jsonl")))
    section = DataSection(train=tuple(sources), prompt_suffix=" Box it.")
    for name, template in trl_templates().items():
        tokenizer.chat_template = template
        hashes = []
        for source in sources:
            try:
                hashes.append(load_prompts([source], section, tokenizer, max_prompt_tokens=100_000).content_hash())
            except DataError:
                hashes.append("refused")
        found[name] = {"template": [hashlib.blake2b(template.encode(), digest_size=8).hexdigest()], "prompts": hashes}
    return found
