"""Deliberate bugs that `make test` must detect, one of each kind that the suite protects against.

`tests/integration/planted_faults/test_planted_faults.py` plants each in a copy of the project and runs the tests that
should fail.
"""

from __future__ import annotations

from typing import NamedTuple


class Fault(NamedTuple):
    """A bug, given as one replacement in a source file."""

    kind: str
    path: str
    right: str
    wrong: str
    noticed_by: str
    """The test file or test in `make test` that must fail."""


_UNIT = "tests/unit"
_INTEGRATION = "tests/integration"
FAULTS = (
    Fault(
        "a combination of settings hides the answer from the vote",
        "rollout/engines/vllm_completions.py",
        "        if stop not in request.sampling.stop:\n",
        "        if stop:\n",
        f"{_INTEGRATION}/engines/test_pairwise.py",
    ),
    Fault(
        "an earlier driver takes its store back",
        "orchestration/records/remote_owner.py",
        "    if owner not in info.lineage or has_later_attempt or",
        "    if has_later_attempt or",
        f"{_UNIT}/orchestration/records/test_store_protocol.py",
    ),
    Fault(
        "a finished group is lost",
        "orchestration/records/group_log.py",
        "            append(self._opened[file], batch.serialize())\n",
        "            len(keys) > 1 or append(self._opened[file], batch.serialize())\n",
        f"{_UNIT}/orchestration/records/test_group_log.py",
    ),
    Fault(
        "finished groups are generated again after a resume",
        "orchestration/records/group_log.py",
        "        return sorted(found.places)\n",
        "        return sorted(found.places)[1:]\n",
        f"{_UNIT}/orchestration/records/test_group_log.py",
    ),
    Fault(
        "an episode continues under partly loaded weights",
        "rollout/episodes.py",
        "        while self._version == NO_VERSION:\n",
        "        while False:\n",
        f"{_UNIT}/rollout/test_episodes.py",
    ),
    Fault(
        "groups of a lost sampler are forgotten",
        "rollout/pool.py",
        "            work.losses += is_lost\n",
        "            work.losses += is_lost\n            continue\n",
        f"{_INTEGRATION}/engines/test_sampler_pool.py::test_replacement_regenerates_identical_groups",
    ),
    Fault(
        "samplers answer with old weights",
        "rollout/transfer/receiver.py",
        "            load(tensors)\n",
        "            pass\n",
        f"{_INTEGRATION}/engines/test_in_flight.py",
    ),
    Fault(
        "prefixes cached under old weights are used",
        "rollout/engines/vllm.py",
        "            self._salt = stamp\n",
        "            self._salt = None\n",
        f"{_INTEGRATION}/engines/test_in_flight.py",
    ),
    Fault(
        "master weights stay on the GPU until the first update",
        "learner/zero.py",
        "        held = [*self._masters(), ",
        "        held = [*self._engine.basic_optimizer.state, ",
        f"{_INTEGRATION}/main_paths/test_learner_stack.py::test_offloading_between_steps_does_not_change_the_results",
    ),
    Fault(
        "a token is older than the bound",
        "orchestration/driver/groups/buffer.py",
        "return (self.max_off_policy_steps + 1) * self.prompts_per_step - self.num_carried",
        "return (self.max_off_policy_steps + 2) * self.prompts_per_step - self.num_carried",
        f"{_UNIT}/orchestration/driver/groups/test_buffer.py",
    ),
    Fault(
        "tokens depend on more than the seed",
        "quorum/types/__init__.py",
        'f"{run_seed}/{key.branch}/{key.role.value}/{key.group_id}"',
        'f"{run_seed}/{id(key)}/{key.role.value}/{key.group_id}"',
        f"{_UNIT}/quorum/test_types.py",
    ),
    Fault(
        "a wrong answer is rewarded",
        "voting/rules.py",
        "number == decided.label_cluster for number in tally.cluster]",
        "number >= decided.label_cluster for number in tally.cluster]",
        f"{_UNIT}/voting/test_api.py",
    ),
    Fault(
        "an invented answer wins a tie with empty answers",
        "voting/ineligible.py",
        "totals[rival] >= totals[name]",
        "totals[rival] > totals[name]",
        f"{_UNIT}/voting/test_ineligible.py",
    ),
    Fault(
        "a draft is read instead of the answer",
        "voting/extractors/boxed.py",
        "end = len(text)\n    for _ in range(_MAX_BOXES):",
        'end = text.find("}") + 1\n    for _ in range(_MAX_BOXES):',
        f"{_UNIT}/voting/extractors/test_boxed.py",
    ),
    Fault(
        "references leak into the labels",
        "data/ground_truth/references.py",
        "sorted(set(prompt_ids))",
        "sorted(references._answers)",
        f"{_UNIT}/data/test_prepared.py",
    ),
    Fault(
        "a wait has no timeout",
        "quorum/utils/forked_workers.py",
        "self._process.wait(timeout=timeout)",
        "self._process.wait()",
        f"{_UNIT}/test_architecture.py",
    ),
    Fault(
        "processes are left behind",
        "rollout/watchdog.py",
        "    for pid in pids:\n        stop(pid)\n",
        "    for pid in pids[1:]:\n        stop(pid)\n",
        f"{_UNIT}/rollout/test_watchdog.py",
    ),
    Fault(
        "a damaged checkpoint is loaded",
        "learner/checkpoint.py",
        'if not has_hash(file, manifest["files"][name]):',
        'if not hash_file(file) and manifest["files"][name]:',
        f"{_INTEGRATION}/main_paths/test_relayout.py::test_a_wrong_byte_in_any_file_is_noticed",
    ),
    Fault(
        "the baseline of an advantage is wrong",
        "learner/algorithms/advantages.py",
        "(n * trained - trained.sum()) / (n - 1)",
        "(n * trained - trained.sum()) / n",
        f"{_UNIT}/learner/test_advantages.py",
    ),
    Fault(
        "a penalty has the wrong sign",
        "learner/objective.py",
        "losses = losses + kl_coefficient * kl * tokens.has_kl",
        "losses = losses - kl_coefficient * kl * tokens.has_kl",
        f"{_UNIT}/learner/test_objective.py",
    ),
    Fault(
        "losses depend on how a step is split over ranks",
        "learner/batching.py",
        "return np.full(table.num_tokens.shape, 1.0 / share.num_tokens)",
        "return np.full(table.num_tokens.shape, 1.0 / table.num_tokens.sum())",
        f"{_INTEGRATION}/main_paths/test_objective.py::test_real_ranks_agree_with_a_plain_learner_over_two_steps",
    ),
    Fault(
        "the guard sees no collapse",
        "orchestration/guard/guard.py",
        "drop = self._peak - max(self._last)",
        "drop = max(self._last) - self._peak",
        f"{_UNIT}/orchestration/guard/test_detectors.py",
    ),
    Fault(
        "a misspelt setting is accepted",
        "configs/sections.py",
        'ConfigDict(extra="forbid", frozen=True',
        'ConfigDict(extra="ignore", frozen=True',
        f"{_UNIT}/configs/test_load.py",
    ),
    Fault(
        "an exit code changes",
        "quorum/errors.py",
        "    exit_code = 4\n",
        "    exit_code = 1\n",
        f"{_UNIT}/quorum/test_errors.py",
    ),
    Fault(
        "a secret is stored",
        "configs/secrets.py",
        "    if problems:\n        raise ConfigError(problems)\n",
        "    if len(problems) > 1:\n        raise ConfigError(problems)\n",
        f"{_UNIT}/configs/test_secrets.py",
    ),
    Fault(
        "text of a model runs as markup",
        "quorum/analysis/report/report_page.py",
        "<title>{escape(title)}</title>",
        "<title>{title}</title>",
        f"{_UNIT}/analysis/inspect/test_server.py",
    ),
)
