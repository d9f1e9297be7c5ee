"""The task on which `quorum bench pipeline --against trl` trains a pretrained model and measures its accuracy."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from quorum.data.prepare.tables import EQUATIONS, write_tables
from quorum.errors import ConfigError
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.records.run_reader import RunReader
from quorum.types import Role
from quorum.voting.extractors.last_number import extract_last_number

# These values match the preset `short/sums-in-words`.
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TASK = "sums-in-words"
PROMPT = "We know that {} "
LEARNING_RATE = 1e-5


@dataclass(frozen=True, slots=True)
class Task:
    """The prompts of the task. Both trainers pass them to the model without a chat template."""

    overrides: tuple[str, ...]
    """The overrides that make the `bench` preset train on the task."""
    test_prompts: tuple[str, ...]
    test_answers: tuple[str, ...]

    def accuracy(self, completions: Iterable[str]) -> float:
        """Return the fraction of correct answers, given one completion for each test prompt."""
        pairs = zip(completions, self.test_answers, strict=True)
        return sum(extract_last_number(text) == answer for text, answer in pairs) / len(self.test_answers)


def prepare_task(root: Path, num_prompts: int, seed: int) -> Task:
    """Write the task's prompt files below `root`.

    Raises:
        ConfigError: the task has fewer than `num_prompts` training prompts.
    """
    if num_prompts > (available := EQUATIONS[TASK].num_train):
        raise ConfigError(
            f"This benchmark needs {num_prompts} prompts, but its task has only {available}. Lower --repeats."
        )
    write_tables(root)
    rows = {}
    for split in ("train", "test"):
        lines = (root / TASK / f"{split}.jsonl").read_text().splitlines()
        rows[split] = [row | {"prompt": PROMPT.format(row["prompt"])} for row in map(json.loads, lines)]
        (root / f"{split}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows[split]))
    overrides = (
        f"model.path={MODEL}",
        f"run.seed={seed}",
        f"learner.learning_rate={LEARNING_RATE}",
        'data.chat_template="{{ messages[-1].content }}"',
        f"data.train.0.path={json.dumps(str(root / 'train.jsonl'))}",
        f"evaluation.data={json.dumps([{'path': str(root / 'test.jsonl')}])}",
        "evaluation.completions_per_prompt=1",
        "evaluation.temperature=0",
    )
    prompts, answers = (tuple(row[column] for row in rows["test"]) for column in ("prompt", "answer"))
    return Task(overrides, prompts, answers)


def greedy_completions(loop: TrainingLoop) -> Sequence[str]:
    """Evaluate the current weights of Quorum's run, and return the completion of each test prompt."""
    step = loop.state.step
    loop.evaluator.run(step, loop.weights.version)
    tables = RunReader(loop.config.run_path).groups(["completions"], Role.EVAL, range(step, step + 1))
    return [completions[0]["text"] for table in tables for completions in table["completions"].to_pylist()]
