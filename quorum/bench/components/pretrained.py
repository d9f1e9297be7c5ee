"""The tasks on which `quorum bench pipeline --against trl` trains a pretrained model and measures its accuracy."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from quorum.data.prepare.tables import write_tables
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.records.run_reader import RunReader
from quorum.voting.extractors.last_number import extract_last_number

from ...errors import ConfigError
from ...types import Role

_QUESTION = "{{ messages[-1].content }}"
"""The placeholder for the question in a preset's chat template."""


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


def prepare_task(preset: str, root: Path, num_prompts: int, seed: int) -> Task:
    """Write the prompt files of `preset` below `root`, and return its task.

    The task uses the preset's model, learning rate and temperature.
    The preset must train on one of the tasks of `quorum.data.prepare.tables`.

    Raises:
        ConfigError: the task has fewer than `num_prompts` training prompts.
    """
    config = load_run_config(preset, [])
    template = config.data.chat_template or _QUESTION
    task_directory = root / Path(str(config.data.train[0].path)).parent.name
    write_tables(root)
    rows = {}
    for split in ("train", "test"):
        lines = (task_directory / f"{split}.jsonl").read_text().splitlines()
        rows[split] = [row | {"prompt": template.replace(_QUESTION, row["prompt"])} for row in map(json.loads, lines)]
        (root / f"{split}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows[split]))
    if num_prompts > (available := len(rows["train"])):
        raise ConfigError(
            f"This benchmark needs {num_prompts} prompts, but its task has only {available}. Lower --repeats."
        )
    overrides = (
        f"model.path={config.model.path}",
        f"run.seed={seed}",
        f"learner.learning_rate={config.learner.learning_rate}",
        f"rollout.temperature={config.rollout.temperature}",
        f"data.chat_template={json.dumps(_QUESTION)}",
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
