"""Tests reading stored rollouts and ground truth, parsing `--rule` arguments and comparing rules."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorum.cli.vote import _vote
from quorum.configs.schema import VotingSection
from quorum.data.ground_truth.references import References
from quorum.errors import ConfigError, DataError
from quorum.offline.revote import (
    OUT_SCHEMA,
    Rollout,
    StoredRollouts,
    Votes,
    find_rollouts,
    needs_tokens,
    parse_rules,
)
from quorum.orchestration.monitoring.audit.audit_scores import Grader
from quorum.orchestration.records.group_table import group_at, read_groups
from quorum.registry import Entry
from quorum.types import Role
from quorum.voting.inputs import as_groups
from quorum.voting.rules import VOTE_RULES, VoteRule, pay_members
from tests.support.builders import make_completion, make_group
from tests.support.run_builder import close_step, make_run, prompt_id
from tests.support.sql_databases import create_staff
from tests.support.worker_processes import servers

ROWS = [
    {"prompt_id": "b", "completions": ["I say 7", "I say 8"], "answer": 7},
    {"prompt_id": "a", "completions": ["I say 3"], "answer": "3"},
]


def table(path: Path, rows: Sequence[dict[str, object]]) -> Path:
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(list(rows)), path)
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def read(stored: StoredRollouts, *, with_tokens: bool = False) -> list[Rollout]:
    return [one for part in stored.parts(with_tokens=with_tokens) for one in part]


def texts_of(rollouts: Sequence[Rollout]) -> list[list[str]]:
    return [[completion.text for completion in one.group.completions] for one in rollouts]


def test_run_is_read_in_step_order_without_superseded_files(tmp_path: Path) -> None:
    run = tmp_path / "run"
    config = make_run(run)
    close_step(run, config, 1, {2: ["9", None]}, Role.TRAIN)
    close_step(run, config, 0, {0: ["1", "1"]}, Role.TRAIN)
    close_step(run, config, 0, {0: ["7", "7"], 1: ["8", "8"]}, Role.TRAIN, incarnation=1)
    close_step(run, config, 0, {0: ["5", "5"]}, Role.EVAL)
    stored = find_rollouts([run])
    assert stored.section.extractor.name == "last_number"
    whole = read(stored, with_tokens=True)
    assert [(one.step, one.extractor) for one in whole] == [(0, None), (0, None), (1, None)]
    rows = read_groups(run)
    for index, (_, group, *_) in enumerate(whole):
        stood = group_at(rows, index)
        assert (group.key, group.prompt_id, group.prompt_text) == (stood.key, stood.prompt_id, stood.prompt_text)
        assert group.content_hash() == stood.content_hash()
        assert texts_of(whole)[index] == [completion.text for completion in stood.completions]
    light = read(stored)
    assert texts_of(light) == texts_of(whole)
    completions = [completion for one in light for completion in one.group.completions]
    assert not any(len(completion.token_ids) or len(completion.rollout_logprobs) for completion in completions)


def test_group_files_are_read_with_the_configuration_of_their_run(tmp_path: Path) -> None:
    run = tmp_path / "run"
    config = make_run(run)
    first = close_step(run, config, 0, {0: ["7", "7"]}, Role.TRAIN)
    held_out = close_step(run, config, 0, {1: ["8"]}, Role.EVAL)
    stored = find_rollouts([first, held_out])
    assert stored.section.extractor.name == "last_number"
    groups = [one.group for one in read(stored)]
    assert [group.role for group in groups] == [Role.TRAIN, Role.EVAL]
    references = stored.references(groups)
    assert [references.get(group.prompt_id) for group in groups] == ["7", "8"]
    moved = tmp_path / "moved.parquet"
    first.rename(moved)
    alone = find_rollouts([moved])
    assert (alone.config, alone.section.extractor.name) == (None, "auto")
    assert len(alone.references([one.group for one in read(alone)])) == 0


@pytest.mark.parametrize("name", ["samples.jsonl", "samples.parquet"])
def test_a_table_is_read_in_the_order_of_its_rows(tmp_path: Path, name: str) -> None:
    rows = [row | {"answer": str(row["answer"])} for row in ROWS]
    stored = find_rollouts([table(tmp_path / name, rows)])
    found = read(stored)
    assert [(one.group.group_id, one.group.prompt_id) for one in found] == [(0, "b"), (1, "a")]
    assert texts_of(found) == [["I say 7", "I say 8"], ["I say 3"]]
    references = stored.references([one.group for one in found])
    assert (references.get("b"), references.get("a"), len(references)) == ("7", "3", 2)


def test_answers_are_matched_by_prompt_id_row_order_or_run_data(tmp_path: Path) -> None:
    stored = find_rollouts([table(tmp_path / "samples.jsonl", ROWS)])
    groups = [one.group for one in read(stored)]
    by_id = table(tmp_path / "by_id.parquet", [{"prompt_id": "a", "answer": "4"}, {"prompt_id": "z", "answer": "0"}])
    references = stored.references(groups, by_id)
    assert (references.get("a"), references.get("b"), len(references)) == ("4", None, 1)

    unnamed = find_rollouts([table(tmp_path / "unnamed.jsonl", [{"completions": ["x"]}, {"completions": ["y"]}])])
    by_row = table(tmp_path / "by_row.jsonl", [{"answer": "5"}, {"answer": "6"}])
    references = unnamed.references([one.group for one in read(unnamed)], by_row)
    assert (references.get("0"), references.get("1")) == ("5", "6")
    with pytest.raises(DataError, match="prompt_id"):
        stored.references(groups, by_row)

    run = tmp_path / "run"
    config = make_run(run)
    close_step(run, config, 0, {1: ["8", "8"]}, Role.TRAIN)
    of_run = find_rollouts([run])
    groups = [one.group for one in read(of_run)]
    moved = tmp_path / "elsewhere" / "sums.jsonl"
    moved.parent.mkdir()
    (tmp_path / "sums.jsonl").rename(moved)
    assert of_run.references(groups, moved).get(prompt_id(config, 1)) == "8"
    given = table(tmp_path / "given.jsonl", [{"prompt_id": prompt_id(config, 1), "answer": "88"}])
    assert of_run.references(groups, given).get(prompt_id(config, 1)) == "88"
    with pytest.raises(DataError, match=r"sums\.jsonl"):
        of_run.references(groups)
    with pytest.raises(DataError, match="2 answers"):
        of_run.references(groups, by_row)


def test_prompts_keep_the_extractor_of_their_data_source(tmp_path: Path) -> None:
    run, data = tmp_path / "run", str(tmp_path / "sums.jsonl")
    config = make_run(run, data={"train": [{"path": data, "extractor": "reasoning_gym"}]})
    close_step(run, config, 0, {0: ["7"], 2: ["9"]}, Role.TRAIN)
    assert [one.extractor for one in read(find_rollouts([run]))] == ["reasoning_gym"] * 2


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        (
            [{"completion": ["x"]}],
            r"line 1: no column 'completions' was found.* are: completion\. If 'completion' holds",
        ),
        ([ROWS[0], {"prompt_id": "c", "completions": []}], "line 2: completions must be a non-empty list of strings"),
        ([{"completions": ["x", 7]}], "line 1: completions must be a non-empty list"),
        ([{"completions": "x"}], "line 1: completions must be a non-empty list"),
        ([ROWS[0], {"completions": ["x"]}], "line 2: no column 'prompt_id'"),
        ([], "no rows"),
    ],
)
def test_invalid_row_is_reported_with_its_line(tmp_path: Path, rows: list[dict[str, object]], message: str) -> None:
    with pytest.raises(DataError, match=message):
        read(find_rollouts([table(tmp_path / "samples.jsonl", rows)]))


def test_invalid_rollout_paths_are_rejected_with_a_clear_message(tmp_path: Path) -> None:
    run = tmp_path / "run"
    config = make_run(run)
    closed = close_step(run, config, 0, {0: ["7"]}, Role.TRAIN)
    samples, broken = table(tmp_path / "samples.jsonl", ROWS), tmp_path / "broken.parquet"
    broken.write_bytes(b"PAR1 no")
    running = run / "groups" / "step-000001.b00.i00.running.arrow"
    running.write_bytes(b"")
    empty = tmp_path / "empty"
    (empty / "groups").mkdir(parents=True)
    for paths, message in [
        ([tmp_path / "sample.jsonl"], r"no such file or run; did you mean .*samples\.jsonl\?"),
        ([tmp_path], "not a run directory because it has no groups/"),
        ([empty], "no finished training step yet"),
        ([run, closed], "is a directory, but several paths were given"),
        ([closed, samples], r"samples\.jsonl is not a group file"),
        ([broken], "Cannot read .* as a Parquet file"),
        ([running], "unfinished step"),
    ]:
        with pytest.raises(DataError, match=message):
            find_rollouts(paths)
    cut = tmp_path / "step-000000.b00.i00.parquet"
    pq.write_table(read_groups(run).drop_columns("completions"), cut)
    with pytest.raises(DataError, match="cannot be read as a group file"):
        read(find_rollouts([cut]))


BASE = VotingSection.model_validate({"extractor": "last_number", "elect": {"min_margin": 0.1}})


def rollouts(*groups: list[str], steps: Sequence[int] = ()) -> list[Rollout]:
    return [Rollout(step, group) for step, group in zip(steps or [0] * len(groups), as_groups(groups), strict=True)]


def rows(found: Sequence[Rollout], *rules: str) -> list[list[dict[str, Any]]]:
    """Apply each rule to the rollouts and return its result rows."""
    with Votes(parse_rules(rules, BASE)) as votes:
        votes.add(found)
        return [[row for part in votes.rows(rule) for row in part.to_pylist()] for rule in rules]


def test_rule_text_overrides_the_base_settings() -> None:
    plain, full = parse_rules(
        ["majority", "soft, denominator=all ,min_agreement=0.5,equivalence=math_verify,equivalence.strict=false"], BASE
    )
    assert plain.text == "majority" and plain.section == BASE
    section = full.section
    assert (section.rule.name, section.rule.options) == ("soft", {"denominator": "all"})
    assert (section.elect.min_agreement, section.elect.min_margin) == (0.5, 0.1)
    assert (section.equivalence.name, section.equivalence.options) == ("math_verify", {"strict": False})
    assert section.extractor.name == "last_number"


def test_values_are_yaml_and_commas_inside_brackets_and_quotes_belong_to_them() -> None:
    [made] = parse_rules(["majority,extractor={name: reasoning_gym, options: {fallback: text}},tie='first'"], BASE)
    assert made.section.extractor.options == {"fallback": "text"}
    assert (made.section.elect.tie, made.has_extractor) == ("first", True)
    [made] = parse_rules(["majority,train.num_completions=null"], BASE)
    assert made.section.train.num_completions is None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("majorty", "--rule majorty: no plug-in is called 'majorty'; did you mean 'majority'?"),
        ("min_agreement=0.5", "must start with a name"),
        ("", "must start with a name"),
        ("majority,", "expected option=value, got ''"),
        ("majority,tie", "expected option=value, got 'tie'"),
        ("majority,tie=first,tie=nobody", "tie is set twice"),
        ("majority,mn_agreement=0.5", "did you mean min_agreement?"),
        ("majority,min_agreement=much", "voting.elect.min_agreement"),
        ("majority,min_agreement=[1", "not valid YAML"),
        ("majority,extractor=boxd", "did you mean 'boxed'?"),
        ("majority,labels=teacher", "contain no external votes"),
        ("ttrl_compat,no_signal=drop", "Set voting.batch.no_signal=keep"),
        ("srt_compat,preset=srt_compt", "did you mean srt_compat?"),
    ],
)
def test_invalid_rule_error_quotes_the_argument_and_the_problem(text: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_rules([text], BASE)
    assert message in str(caught.value) and str(caught.value).startswith(f"--rule {text}: ")


def test_accuracies_cover_kept_groups_with_ground_truth() -> None:
    found = rollouts(["7", "7", "7", "3"], ["1", "1", "8", "none"], ["9", "9", "4", "4"], ["5", "5", "5", "5"])
    references = References({"0": "7", "1": "$8$", "2": "9"})
    rules = parse_rules(["majority", "majority,min_agreement=0.6", "soft,min_margin=0"], BASE)
    with Votes(rules) as votes, Grader(BASE) as grader:
        votes.add(found)
        majority, strict, soft = votes.measure(references, grader).values()
    assert majority["label_accuracy"] == 1 / 2
    assert majority["reward_accuracy"] == (4 + 1) / 8
    assert (strict["label_accuracy"], strict["reward_accuracy"]) == (1, 1)
    assert soft["label_accuracy"] == 1 / 2
    assert soft["reward_accuracy"] == pytest.approx((4 + 1 + 2) / 12)


def test_per_prompt_extractor_applies_unless_the_rule_sets_one() -> None:
    found = rollouts([r"\boxed{7} of 9"], ["7 of 9"])
    found[0] = found[0]._replace(extractor="boxed")
    own, named = rows(found, "majority", "majority,extractor=last_number")
    assert [row["answers"] for row in own] == [["7"], ["9"]]
    assert [row["answers"] for row in named] == [["9"], ["9"]]


@pytest.mark.slow
def test_compat_rules_compute_rewards_and_stop_their_workers() -> None:
    before = servers()
    found = rollouts([r"\boxed{0.5}", r"\boxed{0.5}", r"\boxed{1/2}"])
    rules = ["srt_compat,extractor=boxed,equivalence=raw", "ttrl_compat,extractor=boxed", "majority,equivalence=exact"]
    [official], [ttrl], [majority] = rows(found, *rules)
    assert official["rewards"] == ttrl["rewards"] == [1, 1, 1]
    assert majority["rewards"] == [1, 1, 0]
    assert servers() == before


def test_tokens_are_loaded_only_when_a_rule_may_need_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(VOTE_RULES, "mine", Entry(VoteRule(pay_members, lambda group, options: ())))
    for text, is_needed in [
        ("majority", False),
        ("format_only", False),
        ("srt_compat", False),
        ("majority,weight=mean_logprob", True),
        ("soft,weight=inverse_length", True),
        ("mine", True),
    ]:
        assert needs_tokens(parse_rules([text], BASE)) is is_needed, text
    with pytest.raises(ConfigError, match="these groups contain only text"):
        rows(rollouts(["7"]), "majority", "majority,weight=mean_logprob")
    group = make_group([make_completion(0, [1], text="7"), make_completion(1, [1, 1, 1, 1], text="3")])
    [[light]] = rows([Rollout(0, group)], "majority,weight=inverse_length")
    assert light["pseudo_label"] == "7"


def test_output_lists_votes_by_rule_with_null_rewards_for_dropped_groups(tmp_path: Path) -> None:
    found = rollouts(["7", "7", "3"], ["1", "2", "2"], steps=[4, 5])
    with Votes(parse_rules(["majority", "majority,min_agreement=0.7"], BASE)) as votes:
        for one in found:
            votes.add([one])
        votes.write(tmp_path / "votes.parquet")
    written = pq.read_table(tmp_path / "votes.parquet")
    assert written.schema == OUT_SCHEMA
    first, second, dropped, _ = written.to_pylist()
    assert (first["rule"], first["step"], first["group_id"], first["prompt_id"]) == ("majority", 4, 0, "0")
    assert (first["pseudo_label"], first["rewards"], first["end_state"]) == ("7", [1, 1, 0], None)
    assert (second["step"], second["rewards"]) == (5, [0, 1, 1])
    assert (dropped["rule"], dropped["pseudo_label"]) == ("majority,min_agreement=0.7", None)
    assert (dropped["rewards"], dropped["end_state"]) == (None, "dropped:below_threshold")
    assert dropped["agreement"] == pytest.approx(2 / 3) and dropped["margin"] == pytest.approx(1 / 3)


def test_preset_option_loads_settings_from_another_run(tmp_path: Path) -> None:
    make_run(tmp_path / "run", voting={"rule": {"name": "soft", "options": {"denominator": "all"}}})
    path = tmp_path / "run/config.yaml"
    same, other = parse_rules([f"soft,preset={path}", f"majority,preset={path}"], BASE)
    assert (same.section.rule.options, other.section.rule.options) == ({"denominator": "all"}, {})
    assert same.section.extractor.name == "auto"


@pytest.mark.slow
def test_table_gives_its_columns_to_the_vote_and_the_grader(tmp_path: Path, capsys) -> None:
    queries = ["SELECT name FROM staff", "SELECT s.name FROM staff s"]
    row = {"completions": queries, "db": create_staff(tmp_path / "a.db"), "answer": queries[0] + " WHERE 1"}
    (tmp_path / "rows.jsonl").write_text(json.dumps(row))
    rule = "majority,extractor=sql,equivalence=sql,equivalence.column=db"
    _vote([tmp_path / "rows.jsonl"], [rule], None, None, None, [])
    figures = json.loads(capsys.readouterr().out.rpartition("RESULT")[2])["rules"][rule]
    assert figures["agreement"] == figures["label_accuracy"] == 1
