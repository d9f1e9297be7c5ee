"""Tests that `quorum label` continues after an interruption, with the real Ray and simulated engines."""

import json

import pyarrow.parquet as pq
import pytest

from quorum.errors import ConfigError, DataError, StageError
from quorum.offline import label_model
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.setup import machine
from quorum.orchestration.setup.checked_run import check_run
from tests.support.integration.run_helpers import ROOT

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]


def test_only_the_same_request_continues_and_it_reuses_the_stored_completions(tmp_path, monkeypatch):
    data = tmp_path / "prompts.jsonl"
    lines = [json.dumps({"prompt": f"{number} + 1", "answer": str(number + 1), "db": "a"}) for number in range(12)]
    data.write_text("\n".join(lines))
    plugin = tmp_path / "label_plugin.py"
    plugin.write_text("")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(label_model, "GROUPS_AT_ONCE", 4)
    resolve = label_model.resolve
    calls = []

    def fail_in_second_batch(*arguments):
        calls.append(arguments)
        if len(calls) == 2:
            raise StageError("planted")
        return resolve(*arguments)

    def label(name, temperature=1.0):
        model = str(ROOT / "data/demo/base")
        words = [
            "rollout.engine.name=fake",
            "rollout.num_samplers=1",
            "run.plugins=[label_plugin]",
            "voting.columns=[db]",
        ]
        options = {"num_completions": 4, "temperature": temperature, "overrides": words, "live": False}
        return label_model.label(model, str(data), out=tmp_path / name, **options)

    monkeypatch.setattr(label_model, "resolve", fail_in_second_batch)
    with pytest.raises(StageError, match="planted"):
        label("out")
    assert len(pq.read_table(tmp_path / "out/labels.parquet")) == 4
    with pytest.raises(ConfigError, match="differ in rollout.temperature"):
        label("out", temperature=0.5)
    data.write_text("\n".join(reversed(lines)))
    with pytest.raises(ConfigError, match="differ in the prompts"):
        label("out")
    data.write_text("\n".join(lines).replace('"db": "a"', '"db": "b"'))
    with pytest.raises(ConfigError, match="differ in the prompts"):
        label("out")
    data.write_text("\n".join(lines))
    plugin.write_text("EDITED = True")
    with pytest.raises(ConfigError, match="differ in the plug-in module label_plugin"):
        label("out")
    plugin.write_text("")

    table = ["voting.labels.name=table", f"voting.labels.options.path={tmp_path}/out/labels.parquet"]
    training = ["run.dir=run", f"model.path={ROOT}/data/demo/base", f"data.train.0.path={data}", *table]
    with pytest.raises(DataError, match=r"unfinished.*`quorum label .*prompts.jsonl --n 4 --temperature 1.0 --out "):
        check_run(None, training)

    dtype = stored_config(tmp_path / "out").rollout.dtype
    with monkeypatch.context() as other_cpu:
        other_cpu.setattr(machine, "has_bfloat16_units", lambda: dtype != "bfloat16")
        continued = label("out")
    assert stored_config(tmp_path / "out").rollout.dtype == dtype
    assert check_run(None, training).checked.dispenser is not None
    assert "Reusing the stored completions of 8 prompts" in (tmp_path / "out/run.log").read_text()
    assert pq.read_table(continued.path).to_pylist() == pq.read_table(label("whole").path).to_pylist()
    assert len(list((tmp_path / "out/groups").glob("label-step-*.parquet"))) == 3
    assert continued.num_prompts == len(pq.read_table(continued.pass_rates)) == 12
    with pytest.raises(ConfigError, match="exists"):
        label("out")
