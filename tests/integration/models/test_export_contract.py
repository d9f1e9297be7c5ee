"""Tests that the model card's own examples repeat the greedy answers of the exported step's evaluation."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest

import quorum
from quorum.configs.load import load_config
from quorum.types import Role
from tests.support.integration import run_helpers
from tests.support.sample_data import write_jsonl

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

SUMS = [" + ".join(f"12{number:03d}") for number in random.Random(2).sample(range(1000), 40)]
TRAINED, HELD_OUT = SUMS[:16], SUMS[16:]
SETTINGS = (
    *("run.num_steps=2", "checkpoint.export=last", "rollout.num_samplers=1", "learner.num_ranks=1"),
    *("rollout.prompts_per_step=8", "rollout.completions_per_prompt=8", "rollout.top_p=0.95"),
    *("rollout.temperature=1.5", "learner.max_update_kl=null"),  # The updates must change some greedy answers.
    *("learner.learning_rate=1e-3", "learner.warmup_steps=0", "rollout.dtype=float32", "learner.precision=float32"),
    *("evaluation.temperature=0", "evaluation.completions_per_prompt=1", "evaluation.every_steps=0"),
)
CPU_PLATFORM = {
    "QUORUM_CPU_PLATFORM": "1",
    "TRITON_INTERPRET": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_DISABLE_SHARED_EXPERTS_STREAM": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
}
START_SECONDS = 400


def edit(file, **values):
    file.write_text(json.dumps(json.loads(file.read_text()) | values))


def base_model(model):
    """Give the tokenizer a BOS token. Return the settings for a template and LoRA, and the prompt of a question."""
    from tokenizers import Tokenizer, processors

    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokenizer.post_processor = processors.TemplateProcessing("<unk> $A", special_tokens=[("<unk>", 2)])
    tokenizer.save(str(model / "tokenizer.json"))
    edit(model / "tokenizer_config.json", bos_token="<unk>")
    return ['data.chat_template="Calculate {{ messages[-1].content }}."', "learner.lora.rank=4"], str


def chat_model(model):
    """Add a template, a second end token, LongRoPE and sampling defaults. Return what `base_model` returns."""
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "original_max_position_embeddings": 256, "factor": 8.0}
    rope |= {"attention_factor": 1.0, "short_factor": [1.0] * 16, "long_factor": [1 + one / 2 for one in range(16)]}
    edit(model / "config.json", eos_token_id=0, max_position_embeddings=2048, rope_parameters=rope)
    edit(model / "generation_config.json", eos_token_id=0, do_sample=True, top_k=2, repetition_penalty=1.5)
    (model / "chat_template.jinja").write_text(
        "{% for turn in messages %}{{ turn.content }}"
        "{% if turn.role == 'user' %}{{ '.' if enable_thinking is false else '?' }}{% endif %}{% endfor %}"
    )

    def chat(question):
        turns = {"system": "Calculate ", "user": question, "assistant": "3, "}
        return [{"role": role, "content": content} for role, content in turns.items()]

    return ["data.chat_template=auto", "data.chat_template_kwargs={enable_thinking: false}"], chat


def python_answers(card, folder):
    """Run the card's Python example for each held-out question, with greedy decoding."""
    *setup, call = re.search(r"```python\n(.*?)\n```", card, re.DOTALL)[1].splitlines()
    answers = []
    names = {"print": answers.append}
    with contextlib.chdir(folder):
        exec("\n".join(setup), names)
    names["options"]["do_sample"] = False
    for question in HELD_OUT:
        exec(call.replace('"..."', repr(question)), names)
    return answers


def served_answers(card, folder):
    """Run the card's `vllm serve` command on a CPU, and send its request for each held-out question, greedily."""
    command = shlex.split(re.search(r"^vllm serve .*", card, re.MULTILINE)[0])
    request = json.loads(shlex.split(re.search(r"  -d (.*)", card)[1])[0]) | {"temperature": 0}
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command[0] = str(Path(sys.executable).with_name("vllm"))
    command += ["--port", str(port), "--enforce-eager", "--kv-cache-memory-bytes", "100M"]
    log = folder / "vllm.log"
    with log.open("w") as output:
        options = {"cwd": folder, "env": os.environ | CPU_PLATFORM, "start_new_session": True}
        server = subprocess.Popen(command, stdout=output, stderr=output, **options)
    try:
        deadline = time.monotonic() + START_SECONDS
        while "startup complete" not in log.read_text():
            assert server.poll() is None and time.monotonic() < deadline, log.read_text()[-3000:]
            time.sleep(0.5)
        return [ask_server(port, json.dumps(request).replace("...", question)) for question in HELD_OUT]
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGTERM)
        server.wait(60)


def ask_server(port, body):
    address = f"http://127.0.0.1:{port}/v1/chat/completions"
    request = urllib.request.Request(address, body.encode(), {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=120) as response:
        return json.load(response)["choices"][0]["message"]["content"] or ""


@pytest.mark.parametrize(("prepare", "prompt"), [(base_model, "<unk>Calculate {}."), (chat_model, "Calculate {}.3, ")])
def test_examples_of_the_card_repeat_the_greedy_answers_of_the_evaluation(tmp_path, prepare, prompt):
    model = shutil.copytree(load_config("guessing").model.path, tmp_path / "base")
    run = tmp_path / "run"
    settings, prompt_of = prepare(model)
    for name, questions in (("data.train", TRAINED), ("evaluation.data", HELD_OUT)):
        path = write_jsonl(tmp_path / f"{name}.jsonl", [{"prompt": prompt_of(one)} for one in questions])
        settings.append(f"{name}=[{{path: {path}, continue_final_message: true}}]")
    settings += [f"model.path={model}", f"run.dir={run}", "voting.extractor=last_number", *SETTINGS]
    done = run_helpers.quorum("train", "guessing", *settings)
    assert done.code == 0, done.output

    def evaluated(step):
        groups = quorum.read_groups(run, step, Role.EVAL).to_pylist()
        texts = {group["prompt_text"]: group["completions"][0]["text"] for group in groups}
        return [texts[prompt.format(question)] for question in HELD_OUT]

    expected = evaluated(2)
    assert expected != evaluated(0) and len(set(expected)) > 3
    card = (run / "model/README.md").read_text()
    assert "send only the question" in card
    assert python_answers(card, run) == expected
    assert served_answers(card, run) == expected
