"""Small tokenizers with real chat templates, and settings for tools."""

import re
from importlib.util import find_spec
from pathlib import Path

from quorum.configs.functions import resolve_function
from quorum.configs.tool_sections import ToolCallSection, tool_name
from quorum.rollout.tools.interface import ToolSettings
from quorum.rollout.tools.schemas import describe_tool

CALC = "quorum.tools:calc"
JSON_CALL = '<tool_call>\n{"name": "calc", "arguments": {"expression": "7"}}\n</tool_call>'
TURNS = {
    "qwen2_5": f"{JSON_CALL}<|im_end|>",
    "qwen3": f"<think>\nHm.\n</think>\n\n{JSON_CALL}<|im_end|>",
    "qwen3_5_think": "<tool_call>\n<function=calc>\n<parameter=expression>\n7\n</parameter>\n</function>\n"
    "</tool_call><|im_end|>",
    "llama3_1": '{"name": "calc", "parameters": {"expression": "7"}}<|eot_id|>',
    "glm4moe": "<tool_call>calc\n<arg_key>expression</arg_key>\n<arg_value>7</arg_value>\n</tool_call><|observation|>",
    "gptoss": '<|channel|>commentary to=functions.calc json<|message|>{"expression": "7"}<|call|>',
    "gemma4": '<|tool_call>call:calc{expression:<|"|>7<|"|>}<tool_call|><|tool_response>',
}


def settings_of(*addresses, **limits):
    schemas = tuple(describe_tool(resolve_function(one), tool_name(one)) for one in addresses)
    return ToolSettings(functions=addresses, schemas=schemas, calls=ToolCallSection(**limits), template_arguments={})


def byte_tokenizer(family=None):
    """Build a byte-level tokenizer with the token "><". It gets TRL's copy of a model family's chat template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    template = family and (Path(find_spec("trl").origin).parent / f"chat_templates/{family}.jinja").read_text()
    vocabulary = {token: index for index, token in enumerate([*sorted(pre_tokenizers.ByteLevel.alphabet()), "><"])}
    backend = Tokenizer(models.BPE(vocabulary, [(">", "<")]))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    made = PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token="</s>", chat_template=template)
    made.add_tokens(sorted(set(re.findall(r'<[|/\w"]+>', template or "<tool_call>"))))
    return made
