"""The metric registry.

A run logs only metrics whose names are registered here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from quorum.errors import nearest

from ..records.jsonl import PLACE
from ..records.run_reader import RunReader

HANDOVER_PARTS = ("sleep", "offload", "wake", "sync", "check")
"""The phases in which the GPUs or the weights pass between the samplers and the learner."""
TIME_PARTS = ("rollout", "vote", "learn", *HANDOVER_PARTS, "wait")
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
rollout/tool_call_share | share | Fraction of completions that call a tool
rollout/tool_calls_mean | count | Mean number of tool calls per completion
rollout/tool_tokens_mean | tokens | Mean number of tokens of tool output per completion
rollout/tool_failure_share | share | Fraction of tool calls that were malformed, raised an error or timed out
rollout/tool_malformed_share | share | Fraction of tool calls that were malformed and did not run
rollout/tool_error_share | share | Fraction of tool calls that raised an exception or crashed
rollout/tool_timeout_share | share | Fraction of tool calls that exceeded their time limit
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
rollout/batch_size_mean | count | Mean number of running completions in a sampler's decode pass
rollout/batch_fill_share | share | Fraction of a sampler's batch capacity that was in use
rollout/num_passes | count | Number of forward passes of all samplers
rollout/cache_used_share | share | Mean fraction of the KV cache that running completions occupied
rollout/cache_limited_share | share | Fraction of forward passes in which completions waited for the KV cache
rollout/num_preemptions | count | Number of times that a full KV cache evicted a running completion
rollout/peak_memory_bytes | bytes | Peak GPU memory of a sampler's tensors so far, including its KV cache
rollout/completion_tokens_max | tokens | Length of the step's longest completion
rollout/pass_seconds | seconds | Fixed time of a decode pass, which more samplers cannot shorten
rollout/token_seconds | seconds | Time that each running completion adds to a decode pass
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
learn/expert_imbalance | ratio | Tokens of a layer's busiest expert over those of its average expert; logged only \
for a mixture of experts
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
learn/forward_seconds | seconds | Time of a rank's forward passes in the updates
learn/backward_seconds | seconds | Time of a rank's backward passes, including recomputation and gradient reduction
learn/optimizer_seconds | seconds | Time of a rank's optimizer steps
learn/mfu_share | share | Model FLOPs utilization (MFU) of the learning phase; not logged on CPUs or unknown GPUs
learn/peak_memory_bytes | bytes | Peak GPU memory of the fullest rank's tensors so far
learn/peak_memory_share | share | Peak fraction of its available GPU memory that a rank has used
learn/idle_share | share | Fraction of the step in which the learner was neither training nor sending weights
sync/logprob_gap_mean | nats | Mean absolute difference between the sampler's and the learner's log-probabilities; \
measured on trained tokens before the update
sync/sampler_kl | nats | Estimated KL divergence per token of the learner from the sampler; logged only for a \
mixture of experts
sync/route_mismatch_share | share | Fraction of routes for which the learner would choose other experts than the \
sampler; logged only with learner.replay_routing
sync/seconds | seconds | Time until every sampler has received the new weights
sync/bytes | bytes | Number of bytes sent to each sampler
sync/num_checked_tensors | count | Number of tensors whose checksum was verified after the transfer
time/step_seconds | seconds | Duration of the step; the sum of its phases
time/rollout_seconds | seconds | Time spent generating, including the answer clustering that runs concurrently
time/vote_seconds | seconds | Time spent selecting pseudo-labels and computing rewards
time/learn_seconds | seconds | Time spent on advantages and updates, and on scoring completions if the vote needs it
time/sleep_seconds | seconds | Time in which colocated engines freed their GPU memory
time/offload_seconds | seconds | Time in which colocated ranks freed their GPU memory and restored offloaded state
time/wake_seconds | seconds | Time in which colocated engines allocated their weights and KV cache again
time/sync_seconds | seconds | Time spent sending the learner's weights to the samplers
time/check_seconds | seconds | Time spent checking that the samplers compute with the learner's weights
time/wait_seconds | seconds | Remaining time of the step, spent on bookkeeping between phases
time/host_wait_seconds | seconds | Part of the step in which the learner waited for the driver, the log or voting
time/evaluation_seconds | seconds | Time spent evaluating since the previous step; not part of the step time
time/save_seconds | seconds | Time spent waiting for saves since the previous step; not part of the step time
time/bubble_share | share | Fraction of time that samplers and learner ranks were idle; not logged if they share GPUs
time/tokens_per_second_per_device | tokens/s | Completion tokens generated per second of the whole step, per device
copy/lag_seconds | seconds | Time since the start of the last complete upload; logged only with run.copy_to
gpu/rollout_utilization_share | share | Mean utilization of the run's GPUs during generation
gpu/rollout_memory_bytes | bytes | Peak memory in use on the fullest GPU during generation
gpu/vote_utilization_share | share | Mean utilization of the run's GPUs during the vote
gpu/vote_memory_bytes | bytes | Peak memory in use on the fullest GPU during the vote
gpu/learn_utilization_share | share | Mean utilization of the run's GPUs during learning
gpu/learn_memory_bytes | bytes | Peak memory in use on the fullest GPU during learning
gpu/handover_utilization_share | share | Mean utilization of the run's GPUs during the handover
gpu/handover_memory_bytes | bytes | Peak memory in use on the fullest GPU during the handover
gpu/evaluation_utilization_share | share | Mean utilization of the run's GPUs during evaluation
gpu/evaluation_memory_bytes | bytes | Peak memory in use on the fullest GPU during evaluation
gpu/save_utilization_share | share | Mean utilization of the run's GPUs while a checkpoint is saved
gpu/save_memory_bytes | bytes | Peak memory in use on the fullest GPU while a checkpoint is saved
audit/label_accuracy | share | Fraction of pseudo-labels that match the ground truth
audit/reward_accuracy | share | Fraction of completions that the reward favors if correct and disfavors if wrong
audit/lucky_hit_share | share | Reward accuracy within the groups whose pseudo-label is wrong
audit/average_accuracy | share | Fraction of the step's completions that are correct (avg@k)
audit/majority_accuracy | share | Fraction of groups whose majority answer is correct (maj@k), ties broken at random
audit/generation_verification_gap | share | Majority accuracy minus average accuracy
audit/pass_rate_share_zero | share | Fraction of groups in which no completion is correct
audit/pass_rate_share_first_quarter | share | Fraction of groups with a pass rate in (0, 0.25]
audit/pass_rate_share_second_quarter | share | Fraction of groups with a pass rate in (0.25, 0.5]
audit/pass_rate_share_third_quarter | share | Fraction of groups with a pass rate in (0.5, 0.75]
audit/pass_rate_share_last_quarter | share | Fraction of groups with a pass rate in (0.75, 1)
audit/pass_rate_share_one | share | Fraction of groups in which every completion is correct
audit/reference_similarity | share | Mean similarity of the step's records, tool calls or texts to the ground truth
audit/num_labels | count | Number of groups in the step that have a pseudo-label and a ground-truth answer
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
eval/diversity | share | 1 minus the fraction of prompts that the most common greedy (or majority) answers have gained
eval/diversity_noise | share | Estimated sampling noise of eval/diversity
eval/label_flip_share | share | Fraction of prompts whose majority answer changed since the previous evaluation
eval/consistency_share | share | Fraction of prompts with the same majority answer at both evaluation temperatures
eval/average_accuracy | share | Accuracy of one sampled answer on held-out prompts (avg@n), averaged over data sources
eval/majority_accuracy | share | Accuracy of the majority answer on held-out prompts (maj@n), ties broken at random
eval/greedy_accuracy | share | Accuracy of greedy decoding on held-out prompts, averaged over data sources
eval/pass_accuracy | share | Fraction of held-out prompts with at least one correct completion (pass@n)
eval/generation_verification_gap | share | Majority accuracy minus average accuracy on held-out prompts
eval/abstain_share | share | Fraction of evaluation completions without an answer
eval/completion_tokens_mean | tokens | Mean length of an evaluation completion
eval/tool_call_share | share | Fraction of evaluation completions that call a tool
eval/tool_calls_mean | count | Mean number of tool calls per evaluation completion
eval/tool_tokens_mean | tokens | Mean number of tokens of tool output per evaluation completion
eval/tool_failure_share | share | Fraction of evaluation tool calls that were malformed, raised an error or timed out
eval/tool_malformed_share | share | Fraction of evaluation tool calls that were malformed and did not run
eval/tool_error_share | share | Fraction of evaluation tool calls that raised an exception or crashed
eval/tool_timeout_share | share | Fraction of evaluation tool calls that exceeded their time limit
eval/reference_similarity | share | Mean similarity of held-out records, tool calls or texts to the ground truth
eval/num_prompts | count | Number of distinct evaluation prompts that have a ground-truth answer
"""


METRICS: dict[str, MetricSpec] = {
    name: MetricSpec(unit, text) for name, unit, text in (line.split(" | ", 2) for line in _SPECS.strip().splitlines())
}
"""Maps each metric name to its unit and description."""
_REWARD_TERM = MetricSpec("value", "Mean of one reward term over the completions to which the term applies")


def handover_seconds(row: Mapping[str, Any]) -> float:
    """Return the total time of a step's `HANDOVER_PARTS`. Steps from an older release have only the sync."""
    return sum(row.get(f"time/{part}_seconds") or 0.0 for part in HANDOVER_PARTS)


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
