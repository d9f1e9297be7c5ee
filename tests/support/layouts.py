"""Tiny random models whose files are laid out like those of published models."""

from __future__ import annotations

import base64
import json
from functools import partial

from tests.support.families import make_family, save_qwen3_5

SPECIAL = ["<unk>", "<s>", "</s>", "[INST]", "[/INST]", *(f"<SPECIAL_{number}>" for number in range(5, 32))]
TEMPLATE = "<s>{% for turn in messages %}[INST]{{ turn.content }}[/INST]{% endfor %}"
VOCABULARY = len(SPECIAL) + 256
QUESTION = "What is 12 plus 3?\n请回答。"


def edit_json(file, **values):
    file.write_text(json.dumps((json.loads(file.read_text()) if file.exists() else {}) | values))


def save_byte_tokenizer(folder, named="PreTrainedTokenizerFast", template=TEMPLATE):
    """Save a byte-level tokenizer whose configuration names the class `named`."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers.convert_slow_tokenizer import bytes_to_unicode

    words = [*SPECIAL, *map(bytes_to_unicode().get, range(256))]
    tokenizer = Tokenizer(models.BPE({word: number for number, word in enumerate(words)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(SPECIAL)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": named, "bos_token": "<s>", "eos_token": "</s>", "chat_template": template}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))


def save_layout(folder, family="llama", named="PreTrainedTokenizerFast", template=TEMPLATE, **sizes):
    make_family(family, vocab_size=VOCABULARY, eos_token_id=2, initializer_range=0.1, **sizes).save_pretrained(folder)
    save_byte_tokenizer(folder, named, template)


def _save_tekken(folder):
    save_layout(folder, "mistral")
    sizes = {"num_vocab_tokens": 256, "default_vocab_size": VOCABULARY, "default_num_special_tokens": len(SPECIAL)}
    vocab = [{"rank": n, "token_bytes": base64.b64encode(bytes([n])).decode(), "token_str": None} for n in range(256)]
    edit_json(folder / "tekken.json", config={"pattern": r"\s+|\S+", "version": "v3", **sizes}, vocab=vocab)


def _save_sentencepiece(folder, **layout):
    from sentencepiece import SentencePieceTrainer
    from transformers import AutoTokenizer

    save_layout(folder, **layout)
    with open(folder / "tokenizer.model", "wb") as file:
        options = {"vocab_size": 280, "model_type": "bpe", "byte_fallback": True, "minloglevel": 2}
        SentencePieceTrainer.train(sentence_iterator=iter(["What is 12 plus 3?"] * 9), model_writer=file, **options)
    (folder / "tokenizer.json").unlink()
    AutoTokenizer.from_pretrained(folder, add_bos_token=True).save_pretrained(folder)


def _save_qwen3_5(folder):
    save_qwen3_5(folder, vocab_size=VOCABULARY, mtp_num_hidden_layers=1)
    save_byte_tokenizer(folder, "Qwen2Tokenizer")


LAYOUTS = {
    # DeepSeek-R1-Distill-Llama names a SentencePiece class for a byte-level tokenizer.
    "distill": partial(save_layout, named="LlamaTokenizerFast", rope_theta=5e5),
    # transformers does not correct this wrong class itself.
    "misnamed": partial(save_layout, named="GemmaTokenizer"),
    "tekken": _save_tekken,
    "gemma": partial(_save_sentencepiece, family="gemma2", named="GemmaTokenizer", head_dim=32),
    "plain": partial(save_layout, template=None, tie_word_embeddings=True),
    "llama2": partial(_save_sentencepiece, named="LlamaTokenizer", template=None),
    "glm": partial(save_layout, family="glm4_moe", num_nextn_predict_layers=1),
    "qwen3_5": _save_qwen3_5,
}
"""Maps a layout's name to a function that saves such a model in a folder."""
