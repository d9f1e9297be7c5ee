"""Helpers that build small run directories with real group files and configuration."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from quorum.configs.load import dump_config
from quorum.configs.schema import RunConfig
from quorum.data.sources.identity import source_identities
from quorum.orchestration.monitoring.audit.audit_scores import PromptScore
from quorum.orchestration.monitoring.audit.auditor import Auditor
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.orchestration.records.input_record import InputRecord, write_inputs
from quorum.orchestration.records.jsonl import read_rows
from quorum.types import EndState, Outcome, Role, RolloutGroup, Tally, prompt_id_of
from tests.support.builders import make_completion, make_group, make_prompt, make_receipt, make_scored, run_config
from tests.support.votes import decide

Answers = Sequence[str | None]
ANSWERS = {"R": "7", "w": "1", "x": "2", "-": None, "c": None, "t": "1"}
"""The letters that stand for completions: right, two wrong answers, finished without an answer, cut off without an
answer, and cut off with a wrong answer.
"""


def make_run(path: Path, references: Sequence[str | None] = ("7", "8", "9"), **changes: Any) -> RunConfig:
    """Create a run directory with config.yaml, and a data file whose row i has the ground truth `references[i]`."""
    path.mkdir(parents=True, exist_ok=True)
    data = path.parent / "sums.jsonl"
    rows = [
        {"prompt": f"question {i}?", "data_source": "sums", **({} if answer is None else {"answer": answer})}
        for i, answer in enumerate(references)
    ]
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    sections: dict[str, Any] = {
        "run": {"num_steps": 4},
        "data": {"train": [{"path": str(data)}]},
        "evaluation": {"data": [{"path": str(data)}]},
        "voting": {"extractor": {"name": "last_number"}, "equivalence": "exact"},  # It starts no worker processes.
    }
    config = run_config(path, **sections | changes)
    (path / "config.yaml").write_text(dump_config(config))
    return config


def other_training_file(path: Path) -> dict[str, Any]:
    """Return a `data` section for `make_run` with which the evaluation file counts as held out. The rows are equal."""
    link = path.parent / "training" / "sums.jsonl"
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(path.parent / "sums.jsonl")
    path.mkdir(exist_ok=True)
    write_inputs(path, InputRecord(num_shared=0))
    return {"train": [{"path": str(link)}]}


def prompt_id(config: RunConfig, index: int) -> str:
    """Return the prompt ID of row `index` in the run's data file."""
    return prompt_id_of(source_identities(config.data.train)[0], str(index))


def group_on(config: RunConfig, index: int, answers: Answers, role: Role) -> RolloutGroup:
    """Build a group for data row `index` whose completions give the listed answers."""
    texts = ["no idea" if answer is None else f"I say {answer}" for answer in answers]
    completions = [make_completion(i, [5] * (i + 1), text=text) for i, text in enumerate(texts)]
    prompt = replace(make_prompt(), prompt_id=prompt_id(config, index), data_source="sums", text=f"question {index}?")
    return make_group(completions, group_id=index, prompt=prompt, role=role)


def make_tally(group_id: int, answers: Answers, outcome: Outcome = Outcome.UNPARSED) -> Tally:
    """Build a tally in which answers with the same text before a colon are equivalent.

    Completions without an answer get `outcome`.
    """
    names = [None if answer is None else answer.partition(":")[0] for answer in answers]
    sizes = Counter(name for name in names if name is not None)
    numbers = {name: number for number, name in enumerate(sizes)}
    return Tally(
        group_id=group_id,
        answers=tuple(answers),
        outcomes=tuple(outcome if answer is None else Outcome.ANSWERED for answer in answers),
        cluster=tuple(-1 if name is None else numbers[name] for name in names),
        sizes=tuple(sizes.values()),
        representatives=tuple(sizes),
    )


def make_score(
    correct: Sequence[bool],
    *,
    majority: bool = False,
    ratio: float = 1.0,
    rewards: Sequence[float] | None = None,
    source: str = "a",
    group_id: int = 0,
) -> PromptScore:
    """Build the score of one group that has no pseudo-label."""
    return PromptScore(
        group_id=group_id,
        prompt_id=f"{source}{group_id}",
        data_source=source,
        reference="7",
        correct=tuple(correct),
        majority_answer="7" if majority else "3",
        majority_correct=majority,
        majority_ratio=ratio,
        label=None,
        label_correct=False,
        rewards=None if rewards is None else tuple(rewards),
        num_abstained=0,
        num_tokens=10,
    )


def close_step(
    path: Path, config: RunConfig, step: int, answers: Mapping[int, Answers], role: Role, incarnation: int = 0
) -> Path:
    """Write a step's group file, in which the group for data row i has the answers `answers[i]`.

    Training groups are also voted on and rewarded.
    """
    records, groups = [], []
    for index, given in answers.items():
        group, tally = group_on(config, index, given, role), make_tally(index, given)
        groups.append(group)
        if role in (Role.EVAL, Role.GREEDY):
            records.append(StepRecord(group.key, tally))
            continue
        vote = decide(tally)
        paid = make_receipt(make_scored(group, [float(answer == vote.pseudo_label) for answer in given]))
        end = vote.end_state or EndState.TRAINED
        records.append(StepRecord(group.key, tally, vote, end, paid if end is EndState.TRAINED else None))
    return Path(GroupLogWriter(str(path), incarnation).close_step(step, 0, role, records, *groups))


def audit(path: Path, config: RunConfig) -> None:
    """Run the audit once on all unscored group files."""
    auditor = Auditor(path, config)
    auditor.poll()
    auditor.close()


def store_ties_as_wrong(path: Path) -> None:
    """Rewrite the scores of a run whose evaluated votes are all tied, as release 0.8 stored them."""
    prompts = read_rows(path / "audit/prompts.jsonl")
    for row in prompts:
        del row["majority_accuracy"]
    evaluations = [row | {"eval/majority_accuracy": 0.0} for row in read_rows(path / "audit/eval.jsonl")]
    for name, rows in (("prompts", prompts), ("eval", evaluations)):
        (path / f"audit/{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def audited_run(path: Path, steps: Mapping[int, Mapping[int, Answers]], role: Role = Role.EVAL) -> RunConfig:
    """Create a run whose steps have the given answers, and audit it."""
    config = make_run(path)
    for step, answers in steps.items():
        close_step(path, config, step, answers, role)
    audit(path, config)
    return config


def evaluate(
    config: RunConfig,
    step: int,
    sampled: Sequence[str],
    greedy: str = "",
    *,
    attempt: int = 0,
    sources: Mapping[int, str] | None = None,
) -> None:
    """Store and score an evaluation. `sampled` has one word of ANSWERS per prompt, and `greedy` has one letter."""
    for role, words in ((Role.GREEDY, greedy), (Role.EVAL, sampled)):
        groups, records = [], []
        for index, word in enumerate(words):
            answers = [ANSWERS[letter] for letter in word]
            group = group_on(config, index, answers, role)
            pairs = zip(group.completions, word, strict=True)
            completions = tuple(replace(one, finish_reason="length" if c in "ct" else "stop") for one, c in pairs)
            groups.append(replace(group, completions=completions, data_source=(sources or {}).get(index, "sums")))
            records.append(StepRecord(group.key, make_tally(index, answers)))
        if groups:
            GroupLogWriter(str(config.run_path), attempt).close_step(step, 0, role, records, *groups)
    audit(config.run_path, config)
