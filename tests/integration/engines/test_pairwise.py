"""Tests pairs of settings that users combine, on tiny models with a real vLLM engine and a real learner rank.

The dry run must refuse a combination with the reason, or the combination must work. It works if the vote reads the
answers, and the sampler, the learner and the exported model agree on log-probabilities after an update.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from functools import cache
from itertools import count, product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.setup.preflight import Preflight
from quorum.orchestration.setup.sampling import evaluation_sampling, for_prompt, train_key, train_sampling
from quorum.rollout.engines.vllm import VllmEngine
from quorum.types import Completion, GroupRequest, RolloutGroup, SamplingSettings, ScoredGroup, group_seed
from quorum.voting.api import VotedGroup, Voting
from tests.integration.engines.test_adapters_in_engine import BothWaysRank
from tests.support.integration.engine_weights import EngineSender
from tests.support.integration.forked_engines import start_engine
from tests.support.integration.learner_processes import Ranks, make_batch
from tests.support.integration.tagging_models import COMPLETION, PROMPTS, save_tagging_model
from tests.support.kinds import others
from tests.support.pairwise import cover, pairs_in
from tests.support.resolving import preflight

pytestmark = [pytest.mark.stack, pytest.mark.timeout(900), pytest.mark.xdist_group("engine")]

SEED = 0
TOLERANCE = 1e-4
"""The largest accepted difference between two float32 log-probabilities of the same token, in nats."""

MODELS = [
    (family, is_tied, is_tied == (number % 2 == 0))
    for number, family in enumerate(("llama", "phi3", "qwen3_moe", "gemma3_text"))
    for is_tied in (True, False)
]
"""Each model's family, whether its embeddings are tied, and whether its tags are special tokens.

Phi-3 has fused projections, and Qwen3-MoE is a mixture of experts. All rows of a model share one engine.
"""
QUICK_MODEL = MODELS[0]
TARGETS = (None, "[]", "all-linear", "[q_proj, v_proj]", "[o_proj, down_proj]", "[lm_head]", "[o_proj, v_prj]")
"""Values of `learner.lora.target_modules`. None turns LoRA off."""
STOPS = (None, "never", "</answer>", "</answer>\n", "\nQ: 9")
EXTRACTORS = (
    *("answer_tags", "reasoning_gym", "auto", "last_number"),
    "{name: regex, options: {pattern: '<answer>(.+)</answer>'}}",
)
LIMITS = ((), ("top_k=3",), ("min_p=0.3",), ("top_k=4", "min_p=0.1", "top_p=0.8"))


class Row(NamedTuple):
    family: str
    is_tied: bool
    has_special_tags: bool
    targets: str | None
    stop: str | None
    extractor: str
    limits: tuple[str, ...]
    evaluation_temperature: float
    sync: str
    importance: str


def reasons_to_refuse(row: Row) -> list[str]:
    """Return the phrases that the dry run's error must contain. The list is empty if the row must train."""
    reasons = {
        "gives wrong probability ratios": bool(row.limits) and row.importance != "off",
        "sync.lora=adapters needs LoRA": row.targets is None and row.sync == "adapters",
        "q_proj matches no layer": row.targets == "[q_proj, v_proj]" and row.family == "phi3",
        "lm_head shares its weight": row.targets == "[lm_head]" and row.is_tied,
    }
    return [reason for reason, applies in reasons.items() if applies]


@cache
def chosen_rows() -> tuple[list[Row], list[Row]]:
    """Return the rows to train and the rows to refuse. A pair that can be trained is always in a row to train."""
    settings = product(MODELS, TARGETS, STOPS, EXTRACTORS, LIMITS, (0.0, 0.7), ("merged", "adapters"))
    rows = [Row(*model, *rest, importance) for model, *rest in settings for importance in ("off", "truncate")]
    trained = cover([row for row in rows if not reasons_to_refuse(row)], SEED)
    refused = cover([row for row in rows if len(reasons_to_refuse(row)) == 1], SEED)
    assert pairs_in([*trained, *refused]) == pairs_in(rows)
    return trained, refused


def dry_run(row: Row, folder: Path) -> tuple[RunConfig, Preflight]:
    # One update must change the log-probabilities clearly, without destroying the format of the completions.
    rate = {None: 0.001, "[q_proj, v_proj]": 0.006}.get(row.targets, 0.002)
    data = json.dumps([{"path": str(folder / "prompts.jsonl")}])
    words = [
        *(f"run.dir={folder / 'run'}", f"model.path={folder / 'base'}", f"data.train={data}"),
        *(f"evaluation.data={data}", "data.prompt_suffix=''", "data.max_prompt_tokens=8", "cluster.device=cpu"),
        *("rollout.max_completion_tokens=24", "rollout.completions_per_prompt=8", "rollout.dtype=float32"),
        *("learner.num_ranks=1", "learner.precision=float32", f"learner.learning_rate={rate}"),
        "learner.max_update_kl=null",  # The single update must have the full rate.
        *("cluster.cpus_per_rank=1", "cluster.cpus_per_sampler=1", "cluster.kv_cache_gib=0.25"),
        *(f"{section}.{limit}" for section in ("rollout", "evaluation") for limit in row.limits),
        *([f"learner.lora={{rank: 4, alpha: 16, target_modules: {row.targets}}}"] if row.targets else ()),
        f"rollout.stop={json.dumps([row.stop] if row.stop else [])}",
        "evaluation.completions_per_prompt=4",
        f"voting.extractor={row.extractor}",
        f"evaluation.temperature={row.evaluation_temperature}",
        f"sync.lora={row.sync}",
        f"learner.importance.mode='{row.importance}'",
    ]
    config = load_run_config(None, words)
    return config, preflight(config, new_run=True)


def logprobs(model: Any, group: RolloutGroup, completion: Completion, sampling: SamplingSettings | None) -> np.ndarray:
    """Return a transformers model's log-probabilities of a completion, under `sampling` if that is given."""
    import torch
    from transformers import MinPLogitsWarper, TopKLogitsWarper, TopPLogitsWarper

    tokens = torch.tensor([*group.prompt_token_ids, *completion.token_ids]).long()
    with torch.no_grad():
        logits = model(tokens[None]).logits[0, len(group.prompt_token_ids) - 1 : -1]
    if sampling is not None and sampling.temperature:
        logits = MinPLogitsWarper(sampling.min_p)(tokens, logits / sampling.temperature)
        logits = TopKLogitsWarper(sampling.top_k or logits.shape[1])(tokens, logits)
        logits = TopPLogitsWarper(sampling.top_p)(tokens, logits)
    return logits.log_softmax(-1)[range(len(logits)), completion.token_ids.tolist()].numpy()


def check_answers(row: Row, groups: list[RolloutGroup], votes: list[VotedGroup], tokenizer: Any) -> None:
    """Check the text and the extracted answer of each completion against its tokens."""
    completions = [completion for group in groups for completion in group.completions]
    answered = list(zip(completions, (answer for voted in votes for answer in voted.answers), strict=True))
    is_stopped, num_checked = row.stop not in (None, "never"), 0
    for completion, answer in answered:
        sampled = tokenizer.decode(completion.token_ids)
        if written := COMPLETION.fullmatch(sampled):  # The models sometimes write something else.
            assert row.stop in sampled[-len(row.stop) - 1 :] if is_stopped else sampled.endswith("<eos>")
            tail = "" if is_stopped else f"\nQ: 9={written['invented']}"
            assert completion.text == f"1?<answer>{written['answer']}</answer>{tail}"
            assert answer == written["invented" if row.extractor == "last_number" and tail else "answer"]
            num_checked += 1
    assert num_checked >= 0.7 * len(answered)


class Trial:
    """Trains rows of one model. They share the engine, whose weights each row replaces before it generates."""

    def __init__(self, folder: Path, engine: VllmEngine) -> None:
        from transformers import AutoTokenizer

        self._folder, self._engine, self._versions = folder, engine, count(1)
        self._tokenizer = AutoTokenizer.from_pretrained(folder / "base")
        self._sender = EngineSender(engine, 1)

    async def connect(self) -> None:
        await self._sender.connect()

    async def train(self, row: Row) -> None:
        config, checked = dry_run(row, self._folder)
        training = train_sampling(config)
        evaluation = evaluation_sampling(config.evaluation, training.max_completion_tokens, training.stop)
        with Ranks(config, BothWaysRank) as ranks, Voting(config.voting) as voting:

            async def generate_and_vote(sampling: SamplingSettings) -> tuple[list[RolloutGroup], list[ScoredGroup]]:
                groups = await self._generate(config, checked, sampling, await self._sync(ranks, row))
                votes = voting.vote(groups)
                check_answers(row, groups, votes, self._tokenizer)
                return groups, [voted.scored for voted in votes if voted.scored]  # The vote drops a tied group.

            _, scored = await generate_and_vote(training)
            assert ranks.step(make_batch(scored)).num_updates == 1
            ranks.all("export", str(self._folder / "export"))
            exported = self._load("export")
            for sampling in (evaluation, training):
                groups, scored = await generate_and_vote(sampling)
                for group, completion in ((one, made) for one in groups for made in one.completions):
                    expected = logprobs(exported, group, completion, sampling)
                    np.testing.assert_allclose(completion.rollout_logprobs, expected, atol=TOLERANCE)
            # The learner reports its distance to a batch's log-probabilities, which here are those of the export.
            batch = make_batch([with_logprobs_of(exported, one) for one in scored], step=1)
            learned = ranks.step(batch)
            assert learned.num_tokens > 0 and learned.mean("gap") < TOLERANCE / 10
        self._check_export(row, exported, groups)

    def _check_export(self, row: Row, exported: Any, groups: list[RolloutGroup]) -> None:
        """Check that the update has changed the model, and that a separately exported adapter has the same effect."""
        from peft import PeftModel

        def scores(model: Any) -> np.ndarray:
            return np.concatenate([logprobs(model, group, one, None) for group in groups for one in group.completions])

        base, trained = self._load("base"), scores(exported)
        assert np.abs(scores(base) - trained).max() > 10 * TOLERANCE
        if row.targets is not None:
            adapted = PeftModel.from_pretrained(base, self._folder / "export" / "adapter")
            np.testing.assert_allclose(scores(adapted), trained, atol=TOLERANCE)

    def _load(self, name: str) -> Any:
        from transformers import AutoModelForCausalLM

        return AutoModelForCausalLM.from_pretrained(self._folder / name, dtype="float32")

    async def _sync(self, ranks: Ranks, row: Row) -> int:
        version = next(self._versions)
        manifest, weights = ranks.all("publish_as", version, row.sync)[0]
        await self._sender.push(weights, version, keeps_requests=False, merges=manifest.merges)
        return version

    async def _generate(
        self, config: RunConfig, checked: Preflight, sampling: SamplingSettings, version: int
    ) -> list[RolloutGroup]:
        keys = [train_key(0, version * len(PROMPTS) + number) for number in range(len(PROMPTS))]
        requests = [
            GroupRequest(
                key=key,
                prompt=prompt,
                sampling=for_prompt(sampling, prompt, config),
                seed=group_seed(SEED, key),
                required_version=version,
            )
            for key, prompt in zip(keys, checked.train.prompts, strict=True)
        ]
        return [group for group, _ in await asyncio.gather(*(self._engine.generate(one, version) for one in requests))]


def with_logprobs_of(model: Any, scored: ScoredGroup) -> ScoredGroup:
    group = scored.group
    completions = tuple(replace(one, rollout_logprobs=logprobs(model, group, one, None)) for one in group.completions)
    return replace(scored, group=replace(group, completions=completions))


async def train_rows(rows: list[Row], folder: Path) -> None:
    engine = await start_engine(folder / "base", dtype="float32")
    try:
        trial = Trial(folder, engine)
        await trial.connect()
        errors = []
        for row in rows:
            try:
                await trial.train(row)
            except Exception as error:  # noqa: BLE001 - raised together with those of the other rows
                error.add_note(str(row))
                errors.append(error)
        if errors:
            raise ExceptionGroup(f"{len(errors)} of {len(rows)} rows failed", errors)
    finally:
        await engine.stop()


def test_every_reason_to_refuse_occurs_and_every_model_trains() -> None:
    trained, refused = chosen_rows()
    assert len({reason for row in refused for reason in reasons_to_refuse(row)}) == 4
    assert {row[:3] for row in trained} == set(MODELS)


@pytest.mark.parametrize(
    ("family", "is_tied", "has_special_tags"), [QUICK_MODEL, *others(*(one for one in MODELS if one != QUICK_MODEL))]
)
def test_each_combination_is_refused_with_its_reason_or_trains_correctly(
    family: str, is_tied: bool, has_special_tags: bool, tmp_path: Path
) -> None:
    trained, refused = ([row for row in rows if row[:2] == (family, is_tied)] for rows in chosen_rows())
    save_tagging_model(tmp_path / "base", family, is_tied=is_tied, has_special_tags=has_special_tags)
    (tmp_path / "prompts.jsonl").write_text("".join(f"{json.dumps({'prompt': prompt})}\n" for prompt in PROMPTS))
    for row in refused:
        with pytest.raises(ConfigError) as error:
            dry_run(row, tmp_path)
        assert all(reason in str(error.value) for reason in reasons_to_refuse(row)), (row, str(error.value))
    asyncio.run(train_rows(trained, tmp_path))
