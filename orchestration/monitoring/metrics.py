"""The metric registry, the computation of per-step voting metrics, and threshold alarms.

A run logs only metrics whose names are registered here.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import pyarrow as pa

from quorum.configs.voting_sections import AlarmSection
from quorum.errors import nearest
from quorum.types import Outcome, Resolution, ScoreReceipt, Tally
from quorum.voting.ineligible import majority_cluster

from ..records.jsonl import PLACE
from ..records.run_reader import RunReader

TIME_PARTS = ("rollout", "vote", "learn", "sync", "wait")
"""The phases of a step. Their `time/<phase>_seconds` metrics sum to `time/step_seconds`."""


class MetricSpec(NamedTuple):
    """The unit and the description of one metric."""

    unit: str
    """One of: share (a fraction in [0, 1]), count, tokens, tokens/s, seconds, nats, bytes, ratio, value."""
    help: str
    """The metric's description for users. Alarm messages include it up to its first semicolon."""


_SPECS = """
rollout/completion_tokens_mean | tokens | Mean completion length, including the end-of-text token
rollout/truncated_share | share | Fraction of completions truncated at the length limit
rollout/tokens_per_second | tokens/s | Completion tokens per second of rollout, or per second of the whole step in \
asynchronous training
rollout/prefilled_ratio | ratio | Prefilled tokens divided by prompt tokens; near 1 when each prompt is prefilled \
only once
rollout/num_groups | count | Number of groups in the step
rollout/num_recovered | count | Number of groups recovered from the write-ahead log instead of being generated
rollout/num_generated_tokens | tokens | Number of completion tokens that the policy generated for the step
rollout/num_saved_tokens | tokens | Estimated number of completion tokens that adaptive sampling did not generate
rollout/num_saved_completions | count | Number of completions that adaptive sampling did not generate
rollout/num_short_groups | count | Number of groups that adaptive sampling stopped after an agreeing first wave
rollout/num_skipped_groups | count | Number of prompts that adaptive sampling skipped because of their history
rollout/num_samplers | count | Number of active samplers at the end of the step
rollout/num_lost | count | Number of samplers that died or hung during the step
rollout/num_requeued | count | Number of groups rescheduled because their sampler failed, left or rejected them
rollout/num_quarantined | count | Number of groups dropped because they repeatedly crashed samplers or were rejected
rollout/idle_share | share | Fraction of time that the samplers were idle
rollout/accepted_draft_share | share | Fraction of draft tokens accepted in speculative decoding
rollout/staleness_mean | count | Mean number of policy versions by which a group's oldest token lags the learner
rollout/staleness_max | count | Largest staleness of a group in the step; at most rollout.max_off_policy_steps
rollout/split_versions_share | share | Fraction of groups with tokens from more than one policy version
rollout/length_bias_ratio | ratio | Mean completion length in this step divided by the mean over all steps so far
vote/reward_mean | value | Mean reward per completion, over the groups that were rewarded
vote/agreement_mean | share | Mean vote share of the winning answer; 0 for an unresolved tie or a group without answers
vote/margin_mean | share | Mean vote share of the winning answer minus that of the runner-up
vote/majority_ratio_mean | share | Mean fraction of a group's completions that give its most common answer
vote/abstain_share | share | Fraction of completions that finished but cast no vote
vote/answered_share | share | Fraction of completions whose answer was counted in the vote
vote/unparsed_share | share | Fraction of completions in which no answer was found
vote/invalid_share | share | Fraction of completions whose SQL query failed or was refused
vote/ineligible_share | share | Fraction of completions whose answer can block a label but cannot become one
vote/truncated_share | share | Fraction of completions that did not vote because they hit the length limit
vote/timed_out_share | share | Fraction of completions whose answer timed out during extraction or comparison
vote/error_share | share | Fraction of completions whose answer raised an error during extraction or comparison
vote/doubtful_share | share | Fraction of groups whose most common answer was probably extracted incorrectly
vote/stopped_share | share | Fraction of completions stopped early because the vote was already decided
vote/unanimous_share | share | Fraction of groups whose completions all gave the same answer
vote/no_label_share | share | Fraction of groups for which the vote selected no pseudo-label
vote/kept_share | share | Fraction of groups that remain in the batch after the vote
vote/label_flip_share | share | Fraction of repeated prompts whose label differs from their previous label
vote/supported_share | share | Fraction of repeated prompts whose majority answer was also generated at their first \
occurrence
vote/supported_noise | share | Standard error of vote/supported_share due to the sample of prompts
vote/distinct_answers_per_prompt | count | Mean number of distinct answers in a group
vote/answer_entropy_mean | nats | Mean entropy of the answers in a group, excluding abstentions
vote/distinct_answers | count | Number of distinct top answers across the step's prompts
vote/modal_answer_share | share | Fraction of prompts that share the most frequent top answer; near 1 in a collapse
vote/modal_answer_entropy | nats | Entropy of the top answers across prompts; near 0 in a collapse
vote/teacher_agreement | share | Fraction of groups whose majority answer matches the teacher's
vote/view_agreement | share | Fraction of groups whose majority answer matches that of the paraphrased prompt
vote/num_intransitive_merges | count | Number of answer pairs that share a cluster but are not directly equivalent
vote/num_undecided_pairs | count | Number of answer comparisons that failed, timed out or were skipped
vote/num_revealed_labels | count | Number of groups labeled from ground truth or a label table instead of by the vote
vote/unjudged_share | share | Fraction of completions given reward 0 because the vote rule's comparison timed out
vote/weight_mean | ratio | Mean weight of the groups in the batch; 1 unless prompts are weighted
vote/penalised_share | share | Fraction of groups in the batch that have a penalty on all their advantages
vote/num_rounds | count | Number of sampling rounds used to fill the step's batch
vote/num_alarms | count | Number of alarms raised in this step
vote/num_replicas | count | Number of active voting workers
guard/score | share | Score of the collapse guard; the guard raises an alarm when it reaches guard.alarm_at
learn/loss | value | Training loss, averaged over the step's updates
learn/grad_norm | value | Gradient norm before clipping
learn/update_kl | nats | Estimated KL divergence per token that one update causes; measured on a sample of the batch
learn/update_lost_share | share | Fraction of the update that rounding the weights to 16 bits removes; not logged \
in float32 or with LoRA
learn/entropy_mean | nats | Mean token entropy of the policy
learn/clip_share | share | Fraction of trained tokens that got no gradient because their policy ratio was clipped
learn/kl_mean | nats | Mean per-token KL divergence from the reference model; logged only if learner.kl enables it
learn/kl_coefficient | value | Weight of the KL penalty in this step; logged only if the weight is adaptive
learn/importance_mean | value | Mean importance weight, learner over sampler; logged only with learner.importance
learn/masked_share | share | Fraction of trained tokens that the importance correction masked or gave weight 0
learn/held_share | share | Fraction of trained tokens selected by Clip-Cov or KL-Cov (learner.covariance)
learn/value_loss | value | Value loss per trained token; logged only if the algorithm has a critic
learn/value_clipped_share | share | Fraction of trained tokens whose value prediction left its clip range
learn/num_tokens | tokens | Number of completion tokens trained on
learn/skipped_token_share | share | Fraction of trained tokens that needed no computation (learner.skip)
learn/num_updates | count | Number of optimizer updates in the step; 0 if the batch was empty
learn/num_skipped_updates | count | Number of updates skipped because the loss or the gradient was not finite
learn/num_micro_batches | count | Number of forward and backward passes per rank
learn/learning_rate | value | Learning rate of the step's last update
learn/tokens_per_second | tokens/s | Completion tokens trained on per second of the learning phase
learn/mfu_share | share | Model FLOPs utilization (MFU) of the learning phase; not logged on CPUs or unknown GPUs
learn/idle_share | share | Fraction of the step in which the learner was neither training nor sending weights
sync/logprob_gap_mean | nats | Mean absolute difference between the sampler's and the learner's log-probabilities; \
measured on trained tokens before the update
sync/seconds | seconds | Time until every sampler has received the new weights
sync/bytes | bytes | Number of bytes sent to each sampler
sync/num_checked_tensors | count | Number of tensors whose checksum was verified after the transfer
time/step_seconds | seconds | Duration of the step; the sum of the rollout, vote, learn, sync and wait times
time/rollout_seconds | seconds | Time spent generating, including the answer clustering that runs concurrently
time/vote_seconds | seconds | Time spent selecting pseudo-labels and computing rewards
time/learn_seconds | seconds | Time spent on advantages and updates, and on scoring completions if the vote needs it
time/sync_seconds | seconds | Time spent sending the learner's weights to the samplers
time/wait_seconds | seconds | Remaining time of the step, spent on bookkeeping between phases
time/evaluation_seconds | seconds | Time spent evaluating since the previous step; not part of the step time
time/save_seconds | seconds | Time spent waiting for checkpoints since the previous step; not part of the step time
time/bubble_share | share | Fraction of time that samplers and learner ranks were idle; not logged if they share GPUs
time/tokens_per_second_per_device | tokens/s | Completion tokens generated per second of the whole step, per device
audit/label_accuracy | share | Fraction of pseudo-labels that match the ground truth
audit/reward_accuracy | share | Fraction of completions that the reward favors if correct and disfavors if wrong
audit/lucky_hit_share | share | Reward accuracy within the groups whose pseudo-label is wrong
audit/average_accuracy | share | Fraction of the step's completions that are correct (avg@k)
audit/majority_accuracy | share | Fraction of groups whose majority answer is correct (maj@k); a tie counts as wrong
audit/generation_verification_gap | share | Majority accuracy minus average accuracy
audit/pass_rate_share_zero | share | Fraction of groups in which no completion is correct
audit/pass_rate_share_first_quarter | share | Fraction of groups with a pass rate in (0, 0.25]
audit/pass_rate_share_second_quarter | share | Fraction of groups with a pass rate in (0.25, 0.5]
audit/pass_rate_share_third_quarter | share | Fraction of groups with a pass rate in (0.5, 0.75]
audit/pass_rate_share_last_quarter | share | Fraction of groups with a pass rate in (0.75, 1)
audit/pass_rate_share_one | share | Fraction of groups in which every completion is correct
audit/reference_similarity | share | Mean similarity of the step's records, tool calls or texts to the ground truth
audit/num_references | count | Number of groups in the step that have a ground-truth answer
eval/agreement_mean | share | Mean fraction of a prompt's completions that give its most common answer
eval/margin_mean | share | Mean lead of the most common answer over the runner-up, as a fraction of the completions
eval/health | share | Accuracy estimated without labels, by trusting majority answers that the baseline evaluation \
also produced; too high if the base model is systematically wrong
eval/health_noise | share | Standard deviation of eval/health across repeated evaluations of the same policy
eval/health_completions | count | Number of sampled completions per prompt from which eval/health was computed
eval/supported_share | share | Fraction of majority answers that the baseline evaluation also produced
eval/supported_noise | share | Standard error of eval/supported_share due to the sample of prompts
eval/anchor_agreement | share | Fraction of prompts with the same majority answer as in the baseline evaluation
eval/modal_answer_share | share | Fraction of evaluation prompts that share the most frequent top answer
eval/distinct_answers | count | Number of distinct top answers across the evaluation prompts
eval/class_overlap | share | Overlap between the distributions of majority classes now and in the baseline evaluation
eval/class_overlap_noise | share | Estimated sampling noise of eval/class_overlap
eval/label_flip_share | share | Fraction of prompts whose majority answer changed since the previous evaluation
eval/consistency_share | share | Fraction of prompts with the same majority answer at both evaluation temperatures
eval/average_accuracy | share | Accuracy of one sampled answer on held-out prompts (avg@n), averaged over data sources
eval/majority_accuracy | share | Accuracy of the majority answer on held-out prompts (maj@n); a tie counts as wrong
eval/greedy_accuracy | share | Accuracy of greedy decoding on held-out prompts, averaged over data sources
eval/pass_accuracy | share | Fraction of held-out prompts with at least one correct completion (pass@n)
eval/generation_verification_gap | share | Majority accuracy minus average accuracy on held-out prompts
eval/abstain_share | share | Fraction of evaluation completions without an answer
eval/completion_tokens_mean | tokens | Mean length of an evaluation completion
eval/reference_similarity | share | Mean similarity of held-out records, tool calls or texts to the ground truth
eval/num_prompts | count | Number of evaluation prompts that have a ground-truth answer
"""


METRICS: dict[str, MetricSpec] = {
    name: MetricSpec(unit, text) for name, unit, text in (line.split(" | ", 2) for line in _SPECS.strip().splitlines())
}
"""Maps each metric name to its unit and description."""
_REWARD_TERM = MetricSpec("value", "Mean of one reward term over the completions to which the term applies")


def find_metric(name: str) -> MetricSpec | None:
    """Return a metric's unit and description, or None if no run logs a metric with this name.

    Besides the registered metrics, a run logs `reward/NAME_mean` for each term of `voting.rewards`.
    """
    is_term = name.startswith("reward/") and name.endswith("_mean")
    return METRICS.get(name, _REWARD_TERM if is_term else None)


def check_names(names: Iterable[str]) -> None:
    """Raise ValueError if a metric name is not registered. The message suggests the closest registered name."""
    for name in names:
        if find_metric(name) is None:
            near = nearest(name, METRICS)
            hint = f"; did you mean {near}?" if near else ". See docs/reference/metrics.md for the valid names."
            raise ValueError(f"Metric {name!r} is not registered{hint}")


def format_value(name: str, value: float) -> str:
    """Format a metric for display: fractions as percentages, counts as integers, others with three digits.

    Example:
        >>> format_value("vote/agreement_mean", 0.7312), format_value("learn/grad_norm", 0.01234)
        ('73.1%', '0.0123')
    """
    unit = METRICS[name].unit if name in METRICS else "value"
    if unit == "share":
        return f"{100 * value:.1f}%"
    if abs(value) >= 1000 or (unit == "count" and value == int(value)):
        return f"{value:,.0f}"
    return f"{value:.3g}"


def read_metrics(run_dir: str | Path) -> pa.Table:
    """Return a run's metrics as a table with one row per step, omitting values that a restart or rollback replaced.

    The columns are `step`, `branch` (rollback number) and `incarnation` (attempt number), then the registered metrics
    in registry order, then any other metrics that the run logged.
    """
    table = RunReader(run_dir).metrics
    known = [name for name in (*PLACE, *METRICS) if name in table.column_names]
    return table.select([*known, *(name for name in table.column_names if name not in known)])


# ---- Voting metrics of a step. docs/reference/metrics.md defines each value.

REVEALED = ("ground_truth", "table")
"""The label sources that look up a prompt's answer instead of voting on it.

The metric `vote/num_revealed_labels` counts the prompts that got their label from one of these sources.
"""
OUTCOME_METRICS = {outcome: f"vote/{outcome.value}_share" for outcome in Outcome}
"""Maps each outcome of answer extraction, such as answered or truncated, to its metric.

Each metric is the fraction of a step's completions with that outcome. The fractions sum to 1.
"""
EXTERNAL_VOTE_METRICS = {
    "vote/teacher_agreement": ("teacher", "pooled_teacher", "ema_teacher", "momentum", "anchored"),
    "vote/view_agreement": ("cross_view",),
}
"""The metrics that compare the policy's majority answer with a second opinion.

That opinion comes from a teacher model, or from the policy on a paraphrase of the prompt. Each metric name maps
to the label sources (values of `voting.labels`) for which the metric is computed.
"""


def majority_of(row: Mapping[str, Any]) -> str | None:
    """Return the most common answer to a prompt, or None if there is none, it ties or ineligible answers block it.

    `row` is the prompt's row in a group file, with the columns `sizes`, `representatives` and `ineligible`.
    """
    winner = majority_cluster(row["sizes"], row["representatives"], row["ineligible"])
    return None if winner is None else str(row["representatives"][winner])


def by_cluster(cluster: Iterable[int]) -> dict[int, list[int]]:
    """Return the indices of the completions that gave each answer.

    `cluster` holds one answer ID per completion. Equivalent answers share an ID, and -1 means no answer. The result
    lists the most common answer first and -1 last.

    Example:
        >>> by_cluster([1, -1, 0, 0])
        {0: [2, 3], 1: [0], -1: [1]}
    """
    found: dict[int, list[int]] = {}
    for place, number in enumerate(cluster):
        found.setdefault(number, []).append(place)
    return dict(sorted(found.items(), key=lambda item: (item[0] < 0, -len(item[1]), item[0])))


def entropy(counts: Iterable[int]) -> float:
    """Return the Shannon entropy, in nats, of a distribution given as counts.

    Example:
        >>> entropy([4, 0]), round(entropy([1, 1]), 4)
        (0.0, 0.6931)
    """
    positive = [count for count in counts if count > 0]
    total = sum(positive)
    return math.fsum(count / total * math.log(total / count) for count in positive)


def fraction_standard_error(count: int, of: int) -> float:
    """Return the standard error of the fraction `count / of`.

    One success and one failure are added (Laplace smoothing), so that a small sample with a fraction of 0 or 1 does not
    get a standard error of 0.

    Example:
        >>> round(fraction_standard_error(8, 8), 2)
        0.11
    """
    likely = (count + 1) / (of + 2)
    return math.sqrt(likely * (1 - likely) / of)


def vote_metrics(
    tallies: Sequence[Tally],
    resolutions: Sequence[Resolution],
    receipts: Sequence[ScoreReceipt],
    *,
    prompt_ids: Sequence[str] | None = None,
    label_flips: Sequence[bool | None] = (),
    supported: Sequence[bool | None] = (),
) -> dict[str, float]:
    """Compute the vote/* metrics of one step. Metrics that cannot be measured are omitted.

    Args:
        tallies: [P] the vote counts of each of the step's P groups, including those that a filter dropped. A group is
            one prompt's completions.
        resolutions: [P] the chosen pseudo-label and the agreement of each group.
        receipts: a summary of the rewards of each group that was not dropped.
        prompt_ids: [P] the prompt of each group. Metrics that compare answers across prompts count a repeated prompt
            only once. None treats every group as a different prompt.
        label_flips: for each prompt, whether its pseudo-label changed since it was last used. None means unknown.
        supported: for each prompt, whether the policy already gave the current majority answer when it first saw
            that prompt. None means unknown.
    """
    if not tallies:
        return {}
    outcomes = Counter(outcome for tally in tallies for outcome in tally.outcomes)
    num_completions = sum(outcomes.values())
    abstained = sum(c < 0 for t in tallies for c in t.cluster) - outcomes[Outcome.STOPPED]
    pairs = list(zip(tallies, resolutions, strict=True))
    over_groups = {
        "vote/agreement_mean": sum(r.agreement for r in resolutions),
        "vote/margin_mean": sum(r.margin for r in resolutions),
        "vote/majority_ratio_mean": sum(max(t.sizes, default=0) / len(t.cluster) for t in tallies),
        "vote/doubtful_share": sum(t.is_doubtful for t in tallies),
        "vote/unanimous_share": sum(max(t.sizes, default=0) == len(t.cluster) - t.num_stopped for t in tallies),
        "vote/no_label_share": sum(r.pseudo_label is None for r in resolutions),
        "vote/kept_share": sum(r.end_state is None for r in resolutions),
        # Clusters that hold only external votes have size 0 and are not counted.
        "vote/distinct_answers_per_prompt": sum(size > 0 for t in tallies for size in t.sizes),
    }
    values = {
        **{name: total / len(tallies) for name, total in over_groups.items()},
        **{name: outcomes[outcome] / num_completions for outcome, name in OUTCOME_METRICS.items()},
        "vote/abstain_share": abstained / num_completions,
        "vote/num_intransitive_merges": float(sum(t.num_intransitive_merges for t in tallies)),
        "vote/num_undecided_pairs": float(sum(t.num_undecided_pairs for t in tallies)),
        "vote/num_revealed_labels": float(
            sum(t.jury_provenance in REVEALED or r.provenance in REVEALED for t, r in pairs)
        ),
    }
    entropies = [entropy(tally.sizes) for tally in tallies if any(tally.sizes)]
    if entropies:
        values["vote/answer_entropy_mean"] = sum(entropies) / len(entropies)
    compared = [has_flipped for has_flipped in label_flips if has_flipped is not None]
    if compared:
        values["vote/label_flip_share"] = sum(compared) / len(compared)
    known = [is_supported for is_supported in supported if is_supported is not None]
    if known:
        values["vote/supported_share"] = sum(known) / len(known)
        values["vote/supported_noise"] = fraction_standard_error(sum(known), len(known))
    rewarded = sum(len(receipt.completion_tokens) for receipt in receipts)
    rewarded -= sum(tally.num_stopped for tally, resolution in pairs if not resolution.end_state)
    if rewarded:
        values["vote/reward_mean"] = sum(receipt.reward_sum for receipt in receipts) / rewarded
        values["vote/unjudged_share"] = sum(receipt.num_unjudged for receipt in receipts) / rewarded
    if receipts:
        values["vote/weight_mean"] = sum(receipt.weight for receipt in receipts) / len(receipts)
        values["vote/penalised_share"] = sum(receipt.penalty > 0 for receipt in receipts) / len(receipts)
    for name, provenances in EXTERNAL_VOTE_METRICS.items():
        judged = [t for t in tallies if t.jury_provenance in provenances and max(t.jury, default=-1) >= 0]
        if judged:
            values[name] = sum(_agrees_with_jury(tally) for tally in judged) / len(judged)
    modal = modal_answers(tallies, range(len(tallies)) if prompt_ids is None else prompt_ids)
    values["vote/distinct_answers"] = float(len(modal))
    if modal:
        values["vote/modal_answer_share"] = max(modal.values()) / sum(modal.values())
        values["vote/modal_answer_entropy"] = entropy(modal.values())
    return values


def _agrees_with_jury(tally: Tally) -> bool:
    """Return whether the policy's majority answer matches that of a teacher model or of a paraphrased prompt.

    `tally` holds the votes of both sides. A tie on either side gives False.
    """
    own = majority_cluster(tally.sizes, tally.representatives, tally.ineligible)
    external = [tally.jury.count(number) for number in range(len(tally.sizes))]
    return own is not None and own == majority_cluster(external, tally.representatives, tally.jury_ineligible)


def modal_answers(tallies: Sequence[Tally], prompts: Sequence[object]) -> Counter[str]:
    """Count, for each answer, the prompts on which it is the most common answer.

    A repeated prompt's votes are added up first. A tie goes to the lexicographically smaller answer. Prompts without
    any answer are skipped.

    Args:
        tallies: the vote counts of each group of completions.
        prompts: an identifier of each group's prompt, in the same order.
    """
    votes: dict[object, Counter[str]] = {}
    for prompt, tally in zip(prompts, tallies, strict=True):
        # A SQL query is stored as its result, and different queries with one result must count as one answer.
        stored = {} if tally.jury else dict(zip(tally.cluster, tally.answers, strict=True))
        names = [
            name if name in tally.answers else stored.get(i) or name for i, name in enumerate(tally.representatives)
        ]
        votes.setdefault(prompt, Counter()).update(dict(zip(names, tally.sizes, strict=True)))
    answered = [sizes for sizes in votes.values() if any(sizes.values())]
    return Counter(min(sizes, key=lambda answer: (-sizes[answer], answer)) for sizes in answered)


# ---- Alarms: one message, with advice, for each metric above its limit. They do not use ground truth.

GAP = "sync/logprob_gap_mean"
MAX_GAP_LIMIT = 0.1
"""Upper bound, in nats, on the alarm limit for the mismatch between sampler and learner log-probabilities.

A larger mismatch always raises an alarm, because the samples then do not represent the policy that is being updated.
"""
MIN_GAP_LIMIT = 1e-4
"""Lower bound, in nats, on the alarm limit for the mismatch between sampler and learner log-probabilities.

A smaller mismatch never raises an alarm. It does not affect updates, and float32 rounding alone can cause it.
"""
UPDATE_LIMITS = {"learn/update_kl": 0.05, "learn/update_lost_share": 0.8}
"""The alarm limits for updates that are too large, and for updates that are too small to survive rounding."""
GAP_FACTOR = 5.0
NUM_CALIBRATION_STEPS = 10
REARMED_AT = 0.5
"""After an alarm, a metric must fall to this fraction of its limit or below before it can raise another alarm."""

_TRUNCATION_ADVICE = (
    "Increase rollout.max_completion_tokens, or set rollout.stop to the text that ends an answer. "
    "The completions are stored in groups/"
)
ADVICE = {
    "vote/unparsed_share": (
        "Set voting.extractor=auto to recognize the common answer formats, or request a format with "
        "data.prompt_suffix. For records, function calls or queries, use the extractor json, tool_call or sql. "
        "The completions are stored in groups/"
    ),
    "vote/ineligible_share": (
        "These completions make no tool call, return an empty result, repeat their answer in a loop or put it in a "
        "JSON record that voting.extractor does not read. They never earn the vote's reward, and a group in which "
        "they lead gets no label. Read them with `quorum inspect`. If they are right to give nothing, train on prompts "
        "that have an answer. Otherwise correct the prompts or voting.extractor"
    ),
    "vote/invalid_share": (
        "These SQL queries fail, read no table or depend on the clock. Read them with `quorum inspect`, and check that "
        "the prompts give the table definitions and ask for SQLite"
    ),
    "vote/truncated_share": _TRUNCATION_ADVICE,
    "vote/timed_out_share": (
        "Check the answers with the outcome timed_out in groups/, or increase voting.service.cpu_seconds"
    ),
    "vote/error_share": "Check the answers with the outcome error in groups/, and the setting voting.equivalence",
    "vote/doubtful_share": (
        'The extractor may be returning only part of the answer. See "Answer extraction" in report.html'
    ),
    "vote/abstain_share": (
        "See which of vote/unparsed_share, invalid_share, ineligible_share, truncated_share, timed_out_share and "
        "error_share is high"
    ),
    "vote/no_label_share": "Check vote/majority_ratio_mean, vote/ineligible_share and the options of voting.rule",
    "vote/unanimous_share": (
        "These groups give no learning signal. Either the prompts are too easy or the policy has collapsed"
    ),
    "vote/label_flip_share": "The pseudo-labels are unstable. Check vote/margin_mean and learner.learning_rate",
    "vote/modal_answer_share": (
        "The same answer wins on many prompts. Check the samples in report.html for signs of collapse"
    ),
    "rollout/truncated_share": _TRUNCATION_ADVICE,
    "learn/update_kl": (
        "Updates this large make the result depend on the seed. Start a new run with a lower learner.learning_rate, or "
        "with `extends: stable`, which sets learner.max_update_kl"
    ),
    "learn/update_lost_share": (
        "The model lags behind its training until many updates have added up. Start a new run with "
        "`extends: stable`, or with learner.dither=true and learner.precision=bfloat16"
    ),
    GAP: (
        "Check rollout.dtype, learner.precision and rollout.engine.options. Set sync.verify_every=1 to verify that "
        "the samplers receive the correct weights. A mismatch is expected with rollout.top_p, top_k or min_p, which "
        "only the samplers apply"
    ),
}
"""Maps a metric to the advice in its alarm message, without the final period."""


class Alarms:
    """Checks each step's metrics against limits, and reports a metric only when it crosses its limit.

    Example:
        alarms = Alarms({"vote/truncated_share": 0.3})
        for sentence in alarms.check(values):
            display.event(sentence)
    """

    def __init__(self, limits: Mapping[str, float], raised: Sequence[str] = ()) -> None:
        """Create an alarm checker with the given limits.

        Args:
            limits: the upper limit of each metric, by registered name.
            raised: the metrics whose alarm was already active before a resume. They are not reported a second time.

        Raises:
            ValueError: a metric is not registered, or a limit is NaN.
        """
        check_names(limits)
        if wrong := [name for name, limit in limits.items() if math.isnan(limit)]:
            raise ValueError(f"The alarm limit for {wrong[0]} must be a number, got NaN.")
        self._limits = dict(limits)
        self._raised = set(raised) & limits.keys()

    @property
    def raised(self) -> tuple[str, ...]:
        """The sorted names of the metrics that have raised an alarm and have not recovered since."""
        return tuple(sorted(self._raised))

    def move_limit(self, name: str, limit: float) -> None:
        """Change a metric's limit for all later checks."""
        self._limits[name] = limit

    def check(self, values: Mapping[str, float | None]) -> list[str]:
        """Return a message for each metric that crossed its limit in this step.

        A message gives the metric, its value, its limit and advice. A metric is reported again only after it has fallen
        to half its limit or below, so a value that oscillates around the limit raises one alarm.
        """
        messages = []
        for name, limit in self._limits.items():
            value = values.get(name)
            if value is None:
                continue
            if value > limit and name not in self._raised:
                messages.append(_alarm_message(name, value, limit))
                self._raised.add(name)
            elif value <= REARMED_AT * limit:
                self._raised.discard(name)
        return messages


def alarms(values: Mapping[str, float | None], limits: Mapping[str, float]) -> list[str]:
    """Return an alarm message for each metric above its limit, without regard to earlier steps."""
    return Alarms(limits).check(values)


def _alarm_message(name: str, value: float, limit: float) -> str:
    shown, bound = format_value(name, value), format_value(name, limit)
    description = METRICS[name].help.partition(";")[0]
    advice = ADVICE.get(name, "Check its curve in report.html")
    return f"{name} is {shown}, above its limit of {bound} ({description[0].lower()}{description[1:]}). {advice}."


def alarm_limits(section: AlarmSection) -> dict[str, float]:
    """Return the configured alarm limits, keyed by metric name."""
    limits = section.model_dump() | {"ineligible": section.unparsed, "invalid": section.unparsed}
    return {f"vote/{name}_share": limit for name, limit in limits.items()}


class GapLimit:
    """Sets the alarm limit for the mismatch between the sampler's and the learner's log-probabilities.

    Some mismatch is normal, and its size depends on the precision and the kernels in use. The limit is therefore
    calibrated on the run's first NUM_CALIBRATION_STEPS measured steps. It is GAP_FACTOR times their median mismatch,
    clamped to [MIN_GAP_LIMIT, MAX_GAP_LIMIT].
    """

    def __init__(self, first: Sequence[float], *, has_usual: bool) -> None:
        """Create the alarm limit for the mismatch between sampler and learner log-probabilities.

        Args:
            first: the mismatches of the run's first steps, saved before a resume. Empty for a new run.
            has_usual: True for on-policy training, where the mismatch has a typical size to calibrate on. With False,
                the limit stays at MAX_GAP_LIMIT. Off-policy mismatch has no typical size, because it grows with the
                updates made since sampling.
        """
        self.first, self._is_on_policy = tuple(first), has_usual

    def update(self, gap: float | None) -> float:
        """Record a step's log-probability mismatch (`gap`) and return the alarm limit for that step.

        `gap` is None if the step did not update the policy.
        """
        if self._is_on_policy and len(self.first) == NUM_CALIBRATION_STEPS:
            return min(MAX_GAP_LIMIT, max(MIN_GAP_LIMIT, GAP_FACTOR * median(self.first)))
        if gap is not None:
            self.first = (*self.first, gap)[:NUM_CALIBRATION_STEPS]
        return MAX_GAP_LIMIT
