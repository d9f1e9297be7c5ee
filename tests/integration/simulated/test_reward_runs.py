"""The real driver trains with reward functions on a simulated GPU node, while the functions or the learner fail."""

from __future__ import annotations

import json
import random
import threading
from collections import Counter
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from quorum.api import train
from quorum.configs.load import load_config
from quorum.errors import ConfigError, VotingError
from quorum.offline.replay import read_step, vote_on
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.setup.preflight import _check_voting
from quorum.voting import Voting
from tests.simulation.gpu_node import SimulatedRank
from tests.simulation.settings import NO_GUARD, NUM_STEPS, SMALL, node_of, overrides_for
from tests.support.builders import run_config
from tests.support.reward_examples import reward_server

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]

NUM_PROMPTS, K = 4, 4


def run(folder: Path, rewards: list, *overrides: str, node=None, answer: str = "1") -> None:
    """Train on prompts that are all different. Their column `points` is passed to the reward functions."""
    folder.mkdir(exist_ok=True)
    words = overrides_for(folder, load_config("srt"), SMALL)
    rows = [
        {"prompt": f"train {n}", "answer": answer, "solution": answer, "points": n}
        for n in range(NUM_STEPS * NUM_PROMPTS)
    ]
    (folder / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    words += [f"rollout.prompts_per_step={NUM_PROMPTS}", f"rollout.completions_per_prompt={K}", *NO_GUARD]
    words += ["voting.columns=[points]", f"voting.rewards={json.dumps(rewards)}", "voting.batch.unlabeled=drop"]
    with (node or node_of(SMALL, "h100", 1)).running():
        train("srt", [*words, *overrides], live=False)


def server_terms(url: str) -> list:
    names = ("ask_server", "ask_server_with_label")
    return ["vote", *({"function": f"tests.support.reward_examples:{name}", "options": {"url": url}} for name in names)]


def results(folder: Path) -> list[dict]:
    return read_groups(folder / "run").select(["group_id", "terms", "rewards", "end_state"]).to_pylist()


def test_impure_rewards_are_not_computed_again_after_a_restart(tmp_path):
    """The learner dies in the last update. Step 2 is then recovered from its Parquet file, and step 3 from the log."""
    calls, given, node = Counter(), {}, node_of(SMALL, "h100", 1)

    def answer(prompt, completions):
        calls[repr(prompt)] += 1
        return given.setdefault((repr(prompt), calls[repr(prompt)]), [random.random() for _ in completions])

    def kill_once(name, **details):
        if name == "update" and node.events.count("update") == 3 * NUM_STEPS:  # An update has three phases.
            node.kill(lambda actor: isinstance(actor, SimulatedRank))

    node.on_event = kill_once
    with reward_server(answer) as url:
        run(tmp_path, server_terms(url), node=node)
    assert read_info(tmp_path / "run").incarnation == 1 and set(calls.values()) == {1}
    assert sorted(term["values"] for row in results(tmp_path) for term in row["terms"]) == sorted(given.values())
    first, again = (pq.read_table(path)["rewards"] for path in sorted(tmp_path.glob("run/groups/step-000002*.parquet")))
    assert first.equals(again)

    stored = read_step(tmp_path / "run", 2)  # The server has stopped, so a replay must use the stored values.
    with Voting(stored_config(tmp_path / "run").voting) as voting:
        assert [group.rewards.tolist() for group in vote_on(stored, voting, {})] == first.to_pylist()


@pytest.mark.slow
def test_slow_and_failing_server_changes_no_result(tmp_path):
    release, mode, numbers = threading.Event(), ["healthy"], iter(range(10**6))

    def answer(prompt, completions):
        number = next(numbers) if mode[0] == "faulty" else -1
        if number == 2:
            release.wait(60)
        return None if number >= 12 else [len(repr(prompt)) + index for index in range(len(completions))]

    with reward_server(answer) as url:
        run(tmp_path / "healthy", server_terms(url))
        mode[0] = "faulty"  # One request never returns, and later all requests fail.
        with pytest.raises(
            VotingError, match=r"tests.support.reward_examples:ask_server\w* raised HTTPError.*attempt 2 of 2"
        ):
            run(tmp_path / "faulty", server_terms(url), "voting.service={reward_seconds: 5, reward_retries: 1}")
        assert 0 < len(results(tmp_path / "faulty")) < NUM_STEPS * NUM_PROMPTS
        mode[0] = "healthy"
        with node_of(SMALL, "h100", 1).running():
            train(resume=tmp_path / "faulty/run", live=False)
        release.set()
    assert results(tmp_path / "faulty") == results(tmp_path / "healthy")


@pytest.mark.slow
def test_corrupted_references_change_no_reward(tmp_path):
    for name, answer in (("right", "1"), ("corrupted", "987")):
        run(tmp_path / name, ["tests.support.reward_examples:hash_of_arguments"], answer=answer)
    assert results(tmp_path / "right") == results(tmp_path / "corrupted")
    assert len({tuple(row["rewards"]) for row in results(tmp_path / "right") if row["rewards"]}) > NUM_PROMPTS


def test_terms_are_summed_and_logged(tmp_path):
    """The simulated learner gives each completion its index as its self-certainty."""
    scorer = {"function": "tests.support.reward_examples:compute_score", "name": "points"}
    run(tmp_path, ["vote", {"function": "self_certainty", "weight": 0.5}, scorer])
    rows, metrics = read_groups(tmp_path / "run", 0).to_pylist(), read_metrics(tmp_path / "run").to_pylist()[0]
    labeled = [row for row in rows if row["pseudo_label"]]
    assert 0 < len(labeled) < len(rows), "the step must have both tied and labeled groups"
    votes, points = [], []
    for row in rows:
        worth = int("".join(filter(str.isdigit, row["prompt_text"].partition("train ")[2][:2])))
        wins = [answer == row["pseudo_label"] for answer in row["answers"]]
        assert row["rewards"] == [win * (1 + worth) + index / 2 for index, win in enumerate(wins)]
        votes += wins if row["pseudo_label"] else []
        points += [win * worth for win in wins] if row["pseudo_label"] else []
    assert metrics["reward/self_certainty_mean"] == 1.5
    assert metrics["vote/reward_mean"] == pytest.approx(sum(votes) / len(votes))
    assert metrics["reward/points_mean"] == pytest.approx(sum(points) / len(points))
    assert metrics["reward/points/acc_mean"] == pytest.approx(sum(votes) / len(votes))
    assert metrics["reward/total_mean"] == pytest.approx(sum(sum(row["rewards"]) for row in rows) / (K * len(rows)))


@pytest.mark.slow
def test_output_and_misread_label_reach_the_log(tmp_path):
    (tmp_path / "mine.py").write_text("def score(completions, label):\n    print('hello')\n    return [0] * len(label)")
    run(tmp_path, ["vote", f"{tmp_path}/mine.py:score"])
    log = (tmp_path / "run/run.log").read_text()
    assert "score printed: hello" in log and log.count("mine.py:score did not favor the vote's winners") == 1


def test_verifier_decides_the_labels_of_a_run(tmp_path):
    with reward_server(lambda prompt, completions: [float("{2}" in str(one)) for one in completions]) as url:
        verifier = {"function": "tests.support.reward_examples:ask_server", "options": {"url": url}}
        run(tmp_path, [], f"voting.verifier={json.dumps(verifier)}")
    rows = read_groups(tmp_path / "run").to_pylist()
    assert [row["pseudo_label"] for row in rows] == ["2" if "2" in row["answers"] else None for row in rows]
    assert any(row["answers"].count("2") == 1 for row in rows)


def test_checks_before_a_run_import_the_functions():
    with pytest.raises(ConfigError, match="ask_server requires the argument 'url'"):
        _check_voting(run_config(voting={"rewards": ["tests.support.reward_examples:ask_server"]}))
