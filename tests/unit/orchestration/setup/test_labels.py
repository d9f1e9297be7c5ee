"""Tests the external votes that each label source adds, and that no source reads hidden ground truth."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig
from quorum.data.sources.identity import source_identities
from quorum.errors import ConfigError, DataError
from quorum.offline.label_model import write_labels
from quorum.orchestration.cluster.resources import teacher_of
from quorum.orchestration.config_loader import registries
from quorum.orchestration.driver.groups.group_state import Group, Groups
from quorum.orchestration.driver.groups.vote_scheduler import VoteScheduler
from quorum.orchestration.setup.labels import check_pairs, make_label_provider, needs_pairs
from quorum.types import GroupScores, Prompt, Role, RolloutGroup, Tally, prompt_id_of
from quorum.voting.phases import Phases
from quorum.voting.resolve import needs_scores, resolve
from quorum.voting.sources import LABEL_SOURCES
from quorum.voting.tally import Jury
from tests.support.builders import make_group, make_prompt
from tests.support.group_records import generate
from tests.support.rollouts import make_request

NUM_PROMPTS = 24


class InProcess:
    """An in-process voting service that returns finished tallies in place of futures."""

    def __init__(self, config: RunConfig) -> None:
        self._phases = Phases(config.voting)

    def tally(
        self,
        group: RolloutGroup,
        extractor: str | None,
        *,
        what: str,
        provenance: str = "",
        revealed: Any = (),
        jury_refs: Any = (),
        scores: Any = None,
        prompt: Any = None,
        terms: Any = (),
        group_id: int = 0,
    ) -> Tally:
        jury = Jury(provenance, tuple(jury_refs), revealed) if provenance else None
        return asyncio.run(self._phases.tally(group, extractor, jury, scores))

    def close(self) -> None:
        self._phases.stop()

    def rewards(self, group: RolloutGroup, tally: Tally, resolution: Any) -> list[float]:
        return asyncio.run(self._phases.reward(group, tally, resolution)).rewards.tolist()


def write_rows(path: Path, wrong: set[int] = frozenset()) -> Path:  # type: ignore[assignment]
    """Write prompts whose ground truth is their row number, except for the rows in `wrong`."""
    rows = [{"prompt": f"say {i}", "answer": str(i) if i not in wrong else f"not {i}"} for i in range(NUM_PROMPTS)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def prompts_of(config: RunConfig) -> list[Prompt]:
    [identity] = source_identities(config.data.train)
    ids = [prompt_id_of(identity, str(i)) for i in range(NUM_PROMPTS)]
    return [replace(make_prompt(i), prompt_id=prompt_id, text=f"say {i}") for i, prompt_id in enumerate(ids)]


def config_of(data: Path, labels: str, options: dict[str, Any] | None = None, **rule: str) -> RunConfig:
    source = json.dumps({"name": labels, "options": options or {}})
    words = [f"run.dir={data.parent / 'run'}", f"data.train=[{{path: {data}}}]", f"voting.labels={source}"]
    return load_config("demo", [*words, *(f"voting.{name}={value}" for name, value in rule.items())], registries())


def group_of(number: int, role: Role = Role.TRAIN) -> RolloutGroup:
    """Return a group in which the policy mostly answers 7, or in which a teacher mostly answers correctly."""
    said = [7, number, 7, number + 1] if role is Role.TRAIN else [number, number, 7, number]
    return make_group([[1]] * 4, group_id=number, texts=[rf"\boxed{{{answer}}}" for answer in said], role=role)


def add_finished(table: Groups, group: RolloutGroup, prompt: Prompt, scores: Any = None) -> Group:
    """Add a finished group to the driver's table and return its record."""
    record = generate(table, group.key, replace(make_request(), key=group.key, prompt=prompt), ref=group)
    record.set_scores(scores)
    return record


def rewards_of(config: RunConfig) -> list[list[float]]:
    """Run every prompt's group through the whole vote and return the rewards."""
    prompts, table, groups = prompts_of(config), Groups(), [group_of(i) for i in range(NUM_PROMPTS)]
    with closing(InProcess(config)) as voting:
        scheduler = VoteScheduler(config, voting, make_label_provider(config, prompts), table)  # type: ignore[arg-type]
        for i, prompt in enumerate(prompts):
            scheduler.add(add_finished(table, groups[i], prompt))
            if teacher_of(config) is not None:
                scheduler.add(add_finished(table, group_of(i, Role.TEACHER), prompt))
        scheduler.close([table[group.key] for group in groups])
        tallies: list[Any] = [table[group.key].tally_future for group in groups]
        decided = resolve(tallies, config.voting)
        return [voting.rewards(*one) for one in zip(groups, tallies, decided, strict=True)]


def options_of(source: str, root: Path) -> dict[str, Any]:
    if source == "ground_truth":
        return {"share": 0.5, "seed": 3, "noise": 0.3}
    if source != "table":
        return {}
    path = root / "labels.parquet"
    [identity] = source_identities(config_of(root / "data.jsonl", "vote").data.train)
    ids = [prompt_id_of(identity, str(i)) for i in range(0, NUM_PROMPTS, 2)]
    write_labels(path, [{"prompt_id": one, "label": "7", "agreement": 0.5} for one in ids], {"model": "unit"})
    return {"path": str(path)}


@pytest.mark.parametrize("source", sorted(LABEL_SOURCES))
def test_rewards_do_not_depend_on_hidden_ground_truth(source: str, tmp_path: Path) -> None:
    data = write_rows(tmp_path / "data.jsonl")
    config = config_of(data, source, options_of(source, tmp_path))
    expected = rewards_of(config)
    prompts, uses_references = prompts_of(config), source == "ground_truth"
    dispenser = make_label_provider(config, prompts) if uses_references else None
    revealed = {i for i, prompt in enumerate(prompts) if dispenser and dispenser.reveal(prompt.prompt_id)}
    assert len(revealed) < NUM_PROMPTS
    write_rows(data, wrong=set(range(NUM_PROMPTS)) - revealed)
    assert rewards_of(config) == expected
    assert any(any(rewards) for rewards in expected)
    if uses_references:
        assert revealed
        write_rows(data, wrong=revealed)
        assert rewards_of(config) != expected, "revealed labels must affect the rewards"


def test_paraphrases_wait_for_and_vote_on_each_other(tmp_path: Path) -> None:
    config = config_of(write_rows(tmp_path / "data.jsonl"), "cross_view")
    assert needs_pairs(config)
    table = Groups()
    scheduler = VoteScheduler(config, InProcess(config), None, table)  # type: ignore[arg-type]
    made = [make_group([[1]] * 2, group_id=i, texts=[rf"\boxed{{{i}}}"] * 2) for i in (4, 5)]
    first = add_finished(table, made[0], make_prompt(4))
    scheduler.add(first)
    assert not first.has_tally_started
    second = add_finished(table, made[1], make_prompt(5))
    scheduler.add(second)
    assert [group.tally_future.jury for group in (first, second)] == [(1, 1), (1, 1)]
    assert [r.pseudo_label for r in resolve([first.tally_future, second.tally_future], config.voting)] == ["5", "4"]


def test_learner_scores_weight_the_votes(tmp_path: Path) -> None:
    rule = json.dumps({"name": "majority", "options": {"weight": "self_certainty"}})
    config = config_of(write_rows(tmp_path / "data.jsonl"), "vote", rule=rule)
    assert needs_scores(config)
    group, scores = group_of(3), GroupScores(entropies=(0.5,) * 4, self_certainties=(1.0, 5.0, 1.0, 0.5))
    with closing(InProcess(config)) as voting:
        table = Groups()
        scheduler = VoteScheduler(config, voting, None, table)  # type: ignore[arg-type]
        record = add_finished(table, group, make_prompt(3), scores=scores)
        scheduler.add(record)
        tally: Any = record.tally_future
        [decided] = resolve([tally], config.voting)
    assert tally.weights == tally.self_certainties == scores.self_certainties
    assert decided.pseudo_label == "3"  # Its weight is 5, against 1 + 1 for the more frequent answer 7.
    assert decided.agreement == pytest.approx(5 / 7.5)


def test_unusable_label_table_is_rejected_before_the_run(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "data.jsonl")
    path = tmp_path / "labels.parquet"
    write_labels(path, [{"prompt_id": "f" * 32, "label": "7", "agreement": 1.0}], {})
    config = config_of(data, "table", {"path": str(path)})
    with pytest.raises(DataError, match="label"):
        make_label_provider(config, prompts_of(config))
    pq.write_table(pa.table({"prompt_id": ["a"], "answer": ["7"]}), path)
    with pytest.raises(DataError, match="lacks label, agreement"):
        make_label_provider(config, prompts_of(config))
    with pytest.raises(DataError, match="cannot be read"):
        make_label_provider(config_of(data, "table", {"path": str(tmp_path / "none.parquet")}), prompts_of(config))


def test_settings_that_separate_paraphrases_are_rejected(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "data.jsonl")
    check_pairs(config_of(data, "cross_view"))
    parted = config_of(data, "cross_view", batch="{max_rounds: 3}")
    odd = parted.model_copy(update={"rollout": parted.rollout.model_copy(update={"prompts_per_step": 7})})
    with pytest.raises(ConfigError) as caught:
        check_pairs(odd)
    first, second = caught.value.problems
    assert "prompts_per_step=7 is odd" in first and "max_rounds" in second
    check_pairs(odd.model_copy(update={"voting": config_of(data, "vote").voting}))
