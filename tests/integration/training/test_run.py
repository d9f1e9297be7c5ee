"""Complete runs with Ray, two vLLM samplers and two ZeRO ranks, started as a user would start them.

main_paths/test_resume_exact.py and resumes/test_repeated_kills.py cover runs that are killed.
"""

from __future__ import annotations

import gzip
import json
import re
from pathlib import Path

import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.records.start_times import read_start
from quorum.types import Role
from tests.integration.conftest import MainRun
from tests.support.integration.exact_runs import PROMPTS, STEPS, data_folder
from tests.support.integration.reference_gap import FLOAT32_BOUND, sampler_gap
from tests.support.integration.run_helpers import ROOT, quorum
from tests.support.network_guard import RAY_IS_MOCKED, recorded

pytestmark = [pytest.mark.stack, pytest.mark.timeout(900)]


def test_a_run_improves_the_tiny_model_without_labels(main_run: MainRun) -> None:
    result = main_run.done.result
    assert result["accuracy_after"] > result["accuracy_before"] + 0.015
    assert result["majority_after"] >= result["majority_before"] - 0.03


def test_run_writes_the_documented_files(main_run: MainRun) -> None:
    run = main_run.path
    for name in ("config.yaml", "run.json", "metrics.jsonl", "ledger.jsonl", "report.html", "model/config.json"):
        assert (run / name).is_file(), name
    assert read_info(run).state == "done"
    assert read_groups(run).num_rows == STEPS * PROMPTS
    assert (run / "checkpoints" / "latest").read_text().strip() == f"step-{STEPS:06d}"
    assert list((run / "groups").glob("*.parquet"))
    assert not list((run / "groups").glob("*.arrow")), "streams of closed steps are removed"


def test_a_local_run_contacts_no_other_machine(main_run: MainRun) -> None:
    assert recorded(main_run.path.with_name("network")) == {RAY_IS_MOCKED}


def test_sampler_and_learner_agree_on_every_step(main_run: MainRun) -> None:
    rows = [row for row in read_metrics(main_run.path).to_pylist() if row["learn/num_updates"]]
    assert len(rows) == STEPS
    assert max(row["sync/logprob_gap_mean"] for row in rows) < 0.02
    assert all(row["sync/num_checked_tensors"] > 0 for row in rows), "checksums compared on both samplers each step"


def test_every_step_logs_the_use_of_the_kv_cache(main_run: MainRun) -> None:
    rows = [row for row in read_metrics(main_run.path).to_pylist() if row["learn/num_updates"]]
    assert all(0 < row["rollout/cache_used_share"] < 1 for row in rows)
    assert {(row["rollout/cache_limited_share"], row["rollout/num_preemptions"]) for row in rows} == {(0, 0)}


def test_every_rank_and_sampler_profiles_the_chosen_step(main_run: MainRun) -> None:
    [folder] = (main_run.path / "profile").iterdir()
    files = sorted(file for file in folder.iterdir() if "-tail" not in file.name)
    assert folder.name == "step-000001"
    assert [file.name.split("-")[0] for file in files] == ["learner", "learner", "sampler", "sampler"]
    assert all(b"aten::embedding" in gzip.decompress(file.read_bytes()) for file in files)
    for file in files[:2]:
        assert all(name in gzip.decompress(file.read_bytes()) for name in (b'"forward"', b'"backward"', b'"optimizer"'))


def test_timeline_shows_each_group_on_the_sampler_that_generated_it(main_run: MainRun) -> None:
    run = main_run.path
    files = sorted((run / "trace").iterdir())
    assert [file.name.split(".")[0] for file in files] == ["step-000000", "step-000003", "step-000006"]
    events = [event for event in json.loads(files[1].read_text())["traceEvents"] if event["ph"] == "X"]
    [step] = [event for event in events if event["name"] == "step 3"]
    driver = [
        event for event in events if event["pid"] == step["pid"] and event["tid"] == step["tid"] and event != step
    ]
    assert sum(event["dur"] for event in driver) == pytest.approx(step["dur"], rel=1e-3)
    drawn = {event["args"]["group_id"] for event in events if event.get("args", {}).get("role") == "train"}
    assert drawn >= set(read_groups(run, step=3).column("group_id").to_pylist())
    assert len({event["pid"] for event in events}) == 3, "driver and learner, two samplers"
    for name in ("forward", "backward", "optimizer"):
        assert len({event["tid"] for event in events if event["name"] == name}) == 2, "one track for each rank"


def test_tracker_gets_every_step_and_top_shows_how_the_run_ended(main_run: MainRun) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(main_run.events / main_run.path.name)).Reload()
    assert [event.step for event in events.Scalars("vote/agreement_mean")] == list(range(STEPS))
    shown = quorum("top", str(main_run.path), "--once")
    assert shown.code == 0 and f"done  step {STEPS}/{STEPS}" in shown.output and "agreement" in shown.output


def test_every_phase_of_a_step_is_timed_once(main_run: MainRun) -> None:
    rows = [row for row in read_metrics(main_run.path).to_pylist() if row.get("time/step_seconds") is not None]
    assert len(rows) == STEPS
    for row in rows:
        phases = [row[f"time/{name}_seconds"] for name in ("rollout", "vote", "learn", "sync")]
        assert min(phases) > 0
        phases.append(row["time/check_seconds"])
        in_ranks = [row[f"learn/{name}_seconds"] for name in ("forward", "backward", "optimizer")]
        assert min(in_ranks) > 0 and sum(in_ranks) < row["time/learn_seconds"]
        assert sum(phases) <= row["time/step_seconds"], "overlapping phases would be counted twice"
        assert row["time/wait_seconds"] == pytest.approx(row["time/step_seconds"] - sum(phases), abs=1e-6)
    total = sum(row["time/step_seconds"] for row in rows)
    assert total < main_run.done.seconds - read_start(main_run.path)["ready_seconds"]
    unprofiled = [row for row in rows if row["step"] != 1]  # Writing a profile belongs to no phase.
    total = sum(row["time/step_seconds"] for row in unprofiled)
    assert sum(row["time/wait_seconds"] for row in unprofiled) < total / 2, "the phases cover most of the time"


def test_the_start_is_split_into_phases_that_lead_to_the_first_update(main_run: MainRun) -> None:
    start = read_start(main_run.path)
    phases, parts, steps = start["phases"], start["parts"], start["steps"]
    assert set(phases) == {
        "imports", "checks", "ray", "actors", "run files", "first weights", "evaluation", "first groups", "first update"
    }  # fmt: skip
    assert sum(phases.values()) == pytest.approx(start["seconds"], abs=1e-6)
    assert start["seconds"] < main_run.done.seconds
    after = sum(phases[name] for name in ("evaluation", "first groups", "first update"))
    assert start["seconds"] - start["ready_seconds"] == pytest.approx(after, abs=1e-6)
    assert set(parts) == {"samplers", "learner", "voting"}
    assert max(parts.values()) <= phases["actors"] + 0.01, "parts come up side by side, inside this phase"
    assert sum(parts.values()) > phases["actors"], "none waits for another"
    assert sum(steps["learner"].values()) <= parts["learner"] and steps["samplers"]["engine"] < parts["samplers"]
    assert f"ready after {start['ready_seconds']:.1f} s" in main_run.done.output


def test_the_final_model_loads_in_transformers_with_the_samplers_last_weights(main_run: MainRun) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(main_run.path / "model")
    tokenizer = AutoTokenizer.from_pretrained(main_run.path / "model")
    row = read_groups(main_run.path, step=STEPS - 1).to_pylist()[0]
    assert tokenizer(row["prompt_text"])["input_ids"] == row["prompt_token_ids"]
    evaluated = read_groups(main_run.path, step=STEPS, role=Role.EVAL).to_pylist()[:16]
    base = AutoModelForCausalLM.from_pretrained(ROOT / "data/demo/base", dtype=model.dtype)
    assert sampler_gap(model, evaluated) < FLOAT32_BOUND < sampler_gap(base, evaluated)


def test_the_report_says_that_the_run_is_finished(main_run: MainRun) -> None:
    assert "still running" not in (main_run.path / "report.html").read_text(encoding="utf-8")
    assert "still running" not in main_run.done.output


@pytest.mark.slow
def test_the_trained_model_is_evaluated_by_its_own_command(main_run: MainRun, tmp_path: Path) -> None:
    """The evaluation loads the exported model in vLLM. It repeats one seed, with greedy decoding and with sampling."""
    words = ["eval", str(main_run.path / "model"), str(data_folder() / "test.jsonl"), "--n", "8"]
    words += ["--temperature", "1", "--temperature", "0", "--out"]
    done = quorum(*words, str(tmp_path / "eval"), "rollout.max_completion_tokens=24", "data.max_prompt_tokens=24")
    assert done.code == 0, done.output[-3000:]
    sampled, greedy = done.result["temperature_1"], done.result["temperature_0"]
    assert sampled["macro"]["average_accuracy"][0] == pytest.approx(main_run.done.result["accuracy_after"], abs=0.05)
    assert greedy["macro"]["average_accuracy"][0] > sampled["macro"]["average_accuracy"][0]
    assert re.search(r"\d\.\d \[ *\d+\.\d, +\d+\.\d\]", done.output), "the table has intervals"
