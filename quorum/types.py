"""Immutable data types that are passed between Quorum's pipeline stages.

    Prompt -> [rollout] RolloutGroup -> [voting] Tally -> Resolution -> ScoreReceipt
    -> [learner] TrainingBatch -> UpdateStats

A group is the set of completions sampled for one prompt. In shape annotations, k is the number of completions in a
group, T the number of tokens and C the number of answer clusters. numpy is the only third-party import.
"""

from __future__ import annotations

import hashlib
import math
import pickle
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from operator import attrgetter
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

# ---- Weight sync messages between the learner and the samplers


_ITEM_BYTES = {"float64": 8, "float32": 4, "bfloat16": 2, "float16": 2, "int64": 8, "int32": 4, "uint8": 1, "int8": 1}


class TensorMeta(NamedTuple):
    """Name, dtype and shape of one tensor in a weight sync."""

    name: str
    dtype: str
    """Name of the torch dtype without the `torch.` prefix, such as "bfloat16" or "float32"."""
    shape: tuple[int, ...]

    @property
    def num_bytes(self) -> int:
        """Size of the tensor in bytes. Raises ValueError if weight sync does not support its dtype."""
        if self.dtype not in _ITEM_BYTES:
            raise ValueError(
                f"tensor {self.name} has dtype {self.dtype!r}, which weight sync does not support. Use one of: "
                f"{', '.join(_ITEM_BYTES)}."
            )
        return math.prod(self.shape) * _ITEM_BYTES[self.dtype]


class AdapterMerge(NamedTuple):
    """Describes how a sampler rebuilds one weight from the base model on disk and a LoRA adapter that it receives."""

    weight: TensorMeta
    """The merged weight as the sampler loads it, in the sampler's dtype."""
    base_dtype: str
    """The dtype of the base weight in the learner. The sampler rounds its copy to this dtype before merging."""
    scale: float | None
    """LoRA scale, alpha / rank, or None if the weight has no adapter."""
    is_transposed: bool
    """Whether the weight is stored with shape [inputs, outputs]."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferInit:
    """Parameters with which a sampler joins the process group for weight sync. Rank 0 of the group is the learner.

    The learner broadcasts the weights in buckets, in the order that `WeightManifest` lists. Each bucket is a flat uint8
    tensor that concatenates the bytes of several weight tensors.
    """

    backend: str
    """Transport to use: "gloo", "nccl" or "ipc"."""
    epoch: int
    """Version number of the process group. It increases whenever a sampler joins, rejoins or leaves."""
    host: str
    port: int
    world_size: int
    """Number of ranks in the group: the learner plus the tensor-parallel workers of all samplers."""
    rank_offset: int
    """Rank of this sampler's first tensor-parallel worker. Its worker number w has the rank `rank_offset + w`."""
    timeout_seconds: float
    options: Mapping[str, Any] = field(default_factory=dict)
    """Options that the learner's weight transfer engine passes to the matching engine in vLLM."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightManifest:
    """The list of tensors that make up one version of the policy weights, grouped into transfer buckets."""

    version: int
    incarnation: int
    buckets: tuple[tuple[TensorMeta, ...], ...]
    """The tensors of each bucket, in sending order."""
    merges: tuple[AdapterMerge, ...] = ()
    """Instructions for rebuilding each model weight from its LoRA adapter, in loading order.

    The tuple is empty if full weights are sent instead of adapters.
    """

    @property
    def tensors(self) -> tuple[TensorMeta, ...]:
        return tuple(meta for bucket in self.buckets for meta in bucket)

    @property
    def num_bytes(self) -> int:
        return sum(meta.num_bytes for meta in self.tensors)


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightUpdate:
    """A request for one sampler to receive and load a new version of the weights."""

    manifest: WeightManifest
    epoch: int
    verify: bool
    """Whether to compute a checksum of every received tensor."""
    timeout_seconds: float
    """Maximum time to wait for the next bucket."""
    keeps_requests: bool = False
    """Whether running completions are paused during the update and then continued with the new weights."""
    kv_cache: Literal["recompute", "keep"] = "recompute"
    """Whether the KV cache of paused completions is recomputed with the new weights or kept."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightReceipt:
    """A sampler's acknowledgement that it has loaded a version of the weights."""

    sampler_id: str
    version: int
    checksums: Mapping[str, str]
    """`quorum.wire.checksum` of each tensor that the engine received, by name. Empty unless `verify` was set."""
    seconds: Mapping[str, float] = field(default_factory=dict)
    """Optional duration of each phase of the update, by name. The built-in engines leave it empty."""
    num_drafted: int = 0
    """Number of draft tokens that speculative decoding proposed since the last weight update."""
    num_accepted: int = 0
    """Number of draft tokens that speculative decoding accepted since the last weight update."""


# ---- Objects that pass through the pipeline

Int32Array = NDArray[np.int32]
Float32Array = NDArray[np.float32]

COMPLETION_INDEX_BITS = 20
"""Number of low bits in a group's seed that are reserved for the completion index. Completion i uses seed + i."""


class Role(StrEnum):
    """The purpose for which a group of completions is generated, such as training or evaluation.

    Each role has its own sequence of group IDs. The numbering is also separate after each rollback.
    """

    TRAIN = "train"
    EVAL = "eval"
    TEACHER = "teacher"
    PROBE = "probe"
    LABEL = "label"
    HEALTH = "health"


class Outcome(StrEnum):
    """The result of extracting an answer from one completion for the vote."""

    ANSWERED = "answered"
    UNPARSED = "unparsed"
    TRUNCATED = "truncated"
    TIMED_OUT = "timed_out"
    ERROR = "error"
    STOPPED = "stopped"
    """The completion was aborted because the vote was already decided. It counts as not agreeing."""


class EndState(StrEnum):
    """The final state of a training group: trained on, or the reason it was dropped. Each group gets exactly one."""

    TRAINED = "trained"
    NO_LABEL = "dropped:no_label"
    NO_SIGNAL = "dropped:no_signal"
    BELOW_THRESHOLD = "dropped:below_threshold"
    ABOVE_THRESHOLD = "dropped:above_threshold"
    KEEP_FRACTION = "dropped:keep_fraction"
    RELOCKED = "dropped:relocked"
    TOO_LONG = "dropped:too_long"
    NOT_FINITE = "dropped:not_finite"
    VOTE_ONLY = "dropped:vote_only"
    QUARANTINED = "quarantined"


FinishReason = Literal["stop", "length", "abort"]
Device = Literal["cpu", "cuda"]
WeightBackend = Literal["gloo", "nccl", "ipc"]
"""Transport for weight sync. `ipc` is for a sampler that is colocated with a learner rank on the same GPU."""


class GroupKey(NamedTuple):
    """Identifies a group across restarts, rollbacks and resumes.

    `branch` is the number of times that the run had been rolled back when the group was generated.
    """

    branch: int
    role: Role
    group_id: int


class VersionSpan(NamedTuple):
    """A range of a completion's tokens that one policy version sampled.

    The range begins at token `start`. It ends where the completion's next span begins, or at the last token.
    """

    version: int
    start: int


def prompt_id_of(source: str, row_key: str) -> str:
    """Return a stable prompt ID: the 128-bit BLAKE2b hash of the source name and row key, as 32 hex digits."""
    return hashlib.blake2b(f"{source}\0{row_key}".encode(), digest_size=16).hexdigest()


def group_seed(run_seed: int, key: GroupKey) -> int:
    """Return the sampling seed of a group's first completion. Completion i uses `group_seed + i`.

    The seed depends only on the run's seed and the group's key, never on timing or on which sampler runs the group. The
    lowest `COMPLETION_INDEX_BITS` bits of the seed are zero. This leaves room to add the completion index without
    reaching the seed of another group.

    Returns:
        A seed in [0, 2**63).
    """
    text = f"{run_seed}/{key.branch}/{key.role.value}/{key.group_id}".encode()
    bits = int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "big") >> 1
    return bits >> COMPLETION_INDEX_BITS << COMPLETION_INDEX_BITS


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """One turn of a chat prompt."""

    role: str
    content: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompt:
    """One unlabeled prompt, created by `data.prompts` and sent to the samplers.

    It deliberately has no answer field. Ground-truth answers are kept in `data.references`.
    """

    prompt_id: str
    """Stable ID of 32 hex digits, from `prompt_id_of`."""
    data_source: str
    """Name of the data set; metrics and evaluation are reported per data source."""
    token_ids: Int32Array
    """[T] Tokens of the rendered prompt, including the chat template and the suffix."""
    text: str
    """The rendered prompt as text."""
    messages: tuple[Message, ...] = ()
    """The chat turns that the prompt was rendered from. Empty for a plain-text prompt."""
    extractor: str | None = None
    """Name of the answer extractor for this prompt; None uses the configured one."""
    other_view: str | None = None
    """ID of this prompt's paraphrase, or of the original if this prompt is the paraphrase. None if unpaired."""
    end_token_ids: tuple[int, ...] = ()
    """Token IDs that end a completion, in addition to the model's configured EOS tokens."""
    columns: Mapping[str, Any] = field(default_factory=dict)
    """The prompt's values of the data columns that the setting `voting.columns` names, by column name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplingSettings:
    """Sampling parameters for the completions of a group."""

    num_completions: int
    temperature: float
    top_p: float
    max_completion_tokens: int
    top_k: int = 0
    """Number of most likely tokens to sample from. 0 disables top-k sampling."""
    stop: tuple[str, ...] = ()
    """Strings that end a completion, in addition to the EOS token.

    They are removed from the completion's text, except as `keeps_closing_marks` and `answer_endings` specify.
    """
    min_p: float = 0.0
    """Lowest probability of a sampled token, as a fraction of the most likely token's. 0 disables min-p sampling."""
    keeps_closing_marks: bool = True
    """Whether the text keeps the part of a stop string that closes an open tag, bracket or code fence."""
    answer_endings: tuple[str, ...] = ()
    """Strings that the answer extractor needs after an answer. The text keeps them even if a stop string has them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRequest:
    """A request to generate one group of completions. It is the unit of dispatch, retry and resume."""

    key: GroupKey
    prompt: Prompt
    sampling: SamplingSettings
    seed: int
    """Sampling seed from `group_seed`. Completion i uses `seed + i`."""
    required_version: int
    """The policy version that the sampler must hold."""
    allows_newer: bool = False
    """Whether the sampler may use a policy version newer than `required_version`.

    If so, the version may also change in the middle of a completion.
    """
    attempt: int = 0
    """Number of earlier attempts to generate this group that ended because their sampler failed."""
    indices: tuple[int, ...] | None = None
    """Indices of the completions to generate if the group is split across samplers. None generates all of them.

    The resulting `RolloutGroup` holds only these completions, with their indices in the full group.
    """
    vote_only: tuple[int, ...] = ()
    """Indices of the completions that are generated only to vote, and are not trained on.

    The sampler may abort these completions once their answers can no longer change the winner. An empty tuple disables
    this early stopping.
    """
    voter: Any = None
    """The Ray actor that the sampler asks whether the vote is already decided, or None without early stopping."""
    past: tuple[Any, ...] = ()
    """Earlier completions of this prompt, used as drafts for speculative decoding.

    The driver fills this field with Ray object references to earlier groups. The sampler replaces the references with
    token arrays before it passes the request to its inference engine.
    """

    @property
    def drawn(self) -> tuple[int, ...]:
        """Indices of the completions that this request generates."""
        return tuple(range(self.sampling.num_completions)) if self.indices is None else self.indices


@dataclass(frozen=True, slots=True, kw_only=True)
class Completion:
    """One sampled response of the model, with its exact tokens and their log-probabilities.

    `token_ids` includes the EOS token if the model produced it (finish reason "stop"), and the loss covers that token.
    `text` omits special tokens. A completion truncated at the token limit has finish reason "length".
    """

    index: int
    token_ids: Int32Array
    """[T] The sampled token IDs."""
    text: str
    rollout_logprobs: Float32Array
    """[T] Log-probability of each token under its sampling distribution, after temperature, top-p, top-k and min-p."""
    finish_reason: FinishReason
    """Why generation ended. "abort" means that the vote was already decided; such completions are not trained on."""
    spans: tuple[VersionSpan, ...]
    """The policy version that sampled each range of tokens. The first span starts at token 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupScores:
    """Confidence scores that the policy assigns to a group's completions, from its full token distributions."""

    entropies: tuple[float, ...]
    """[k] Entropy of the next-token distribution in nats, averaged over each completion's tokens."""
    self_certainties: tuple[float, ...]
    """[k] KL(uniform || next-token distribution) in nats, averaged over each completion (arXiv 2502.18581)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutGroup:
    """All completions of one prompt. A sampler creates the group, which then passes through voting and training."""

    group_id: int
    prompt_id: str
    branch: int
    role: Role
    data_source: str
    prompt_token_ids: Int32Array
    prompt_text: str
    completions: tuple[Completion, ...]
    """[k] The completions, in index order."""
    attempts: int = 1
    scores: GroupScores | None = None
    """The policy's confidence in each completion. It is set only during voting, and only if the vote rule uses it."""
    columns: Mapping[str, Any] = field(default_factory=dict)
    """The prompt's values of the data columns in `voting.columns`. They are set only during voting and never stored."""
    messages: tuple[Message, ...] = ()
    """The prompt's chat messages. They are set only during voting, and only if a reward function receives them."""

    @property
    def key(self) -> GroupKey:
        return GroupKey(self.branch, self.role, self.group_id)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the group compactly, with all token IDs in one array and all log-probabilities in another.

        A group passes through three processes. Pickling two small arrays per completion would cost more in overhead
        than in copying the data.
        """
        return _unpacked_group, _packed_group(self)

    def content_hash(self) -> str:
        """Return a 16-digit hex hash of all completions' tokens and log-probabilities, for comparing groups."""
        digest = hashlib.blake2b(digest_size=8)
        for completion in self.completions:
            digest.update(np.int64(len(completion.token_ids)).tobytes())
            digest.update(np.ascontiguousarray(completion.token_ids, dtype=np.int32).tobytes())
            digest.update(np.ascontiguousarray(completion.rollout_logprobs, dtype=np.float32).tobytes())
        return digest.hexdigest()


class PromptData(NamedTuple):
    """The data columns and chat messages of a prompt, which the driver sends to a voting worker beside the group."""

    columns: Mapping[str, Any]
    messages: tuple[Message, ...] = ()

    def attach_to(self, group: RolloutGroup) -> RolloutGroup:
        """Return a copy of `group` that has these columns and messages."""
        return replace(group, columns=self.columns, messages=self.messages)


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutMetadata:
    """Metadata that a sampler returns to the driver about a finished group. It contains no tokens."""

    group_id: int
    sampler_id: str
    finish_counts: Mapping[str, int]
    """Number of completions with each finish reason."""
    num_tokens: int
    """Total number of completion tokens in the group."""
    num_prompt_tokens: int
    """Length of the prompt in tokens, counted once for the group."""
    num_prefilled_tokens: int
    """Number of prompt tokens that the engine computed: group size times prompt length, minus prefix cache hits."""
    versions: tuple[int, ...]
    """The policy versions that sampled the group's tokens."""
    seconds: float
    """Time from the request until the last completion finished."""
    content_hash: str

    @classmethod
    def of(cls, group: RolloutGroup, *, sampler_id: str, num_prefilled_tokens: int, seconds: float) -> RolloutMetadata:
        """Summarize a finished group."""
        completions = group.completions
        return cls(
            group_id=group.group_id,
            sampler_id=sampler_id,
            finish_counts=dict(Counter(completion.finish_reason for completion in completions)),
            num_tokens=sum(len(completion.token_ids) for completion in completions),
            num_prompt_tokens=len(group.prompt_token_ids),
            num_prefilled_tokens=num_prefilled_tokens,
            versions=tuple(sorted({span.version for completion in completions for span in completion.spans})),
            seconds=seconds,
            content_hash=group.content_hash(),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RevealedLabel:
    """A label that training is allowed to use, taken from the ground truth or from a label table.

    Only `data.references` creates these objects.
    """

    prompt_id: str
    answer: str
    provenance: str
    """Origin of the label: "ground_truth" or "table"."""


class TermValues(NamedTuple):
    """The values that one reward function, or the verifier, gave to the completions of a group."""

    name: str
    label: str | None
    """The pseudo-label that the function received, or None if the function needs no label."""
    values: tuple[float | None, ...]
    """[k] The unweighted value of each completion, or None if the function does not apply to that completion."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tally:
    """The result of the first voting phase: one group's extracted answers, clustered by equivalence and counted.

    A cluster is a set of equivalent answers. Votes can also come from outside the group, such as from a teacher model,
    a paraphrase of the prompt or a ground-truth label. These external votes, stored in `jury`, are clustered together
    with the group's answers. A completion agrees with an external vote if both are in the same cluster.
    """

    group_id: int
    answers: tuple[str | None, ...]
    """[k] Canonical answer of each completion, or None if the completion abstains."""
    outcomes: tuple[Outcome, ...]
    """[k] Result of answer extraction for each completion."""
    cluster: tuple[int, ...]
    """[k] Each completion's cluster of equivalent answers, as an index into `sizes` and `representatives`.

    The index is -1 if the completion has no answer.
    """
    sizes: tuple[int, ...]
    """[C] Number of the group's completions in each cluster of equivalent answers, in order of first appearance.

    The size is 0 if only a voter outside the group, such as a teacher model, gave that answer.
    """
    representatives: tuple[str, ...]
    """[C] One representative answer per cluster, chosen independently of the order of the completions."""
    num_intransitive_merges: int = 0
    """Number of answer pairs that are in one cluster although they do not compare as equal.

    This happens if A equals B and B equals C, but A does not equal C.
    """
    num_undecided_pairs: int = 0
    """Number of answer comparisons that failed or timed out. Those pairs count as unequal."""
    is_doubtful: bool = False
    """Whether the most common answer was probably extracted incorrectly.

    That is assumed if the answer is implausible or is only part of a longer expression.
    """
    weights: tuple[float, ...] = ()
    """[k] Weight of each completion's vote. Empty means that every vote has weight 1."""
    jury: tuple[int, ...] = ()
    """For each vote from outside the group, such as a teacher's, the index of its cluster of equivalent answers.

    The index is -1 if that voter gave no answer.
    """
    jury_provenance: str = ""
    """Name of the source of the votes from outside the group, such as a teacher. Empty if there are no such votes."""
    entropies: tuple[float, ...] = ()
    """[k] Mean token entropy of each completion (see `GroupScores`). Empty unless the vote rule needs it."""
    self_certainties: tuple[float, ...] = ()
    """[k] Confidence in each completion: KL(uniform || next-token distribution) averaged over tokens.

    The tuple is empty unless the vote rule needs it.
    """
    similarities: tuple[float, ...] = ()
    """[C * C] Similarity in [0, 1] of answer cluster i to answer cluster j, at index `i * C + j`.

    The tuple is empty unless the vote rule gives partial credit, as `fields` and `consensus` do.
    """
    terms: tuple[TermValues, ...] = ()
    """The results of the configured reward functions and verifier, sorted by name."""

    @property
    def num_stopped(self) -> int:
        """Number of completions that were aborted because they could no longer change the winning answer.

        Their answers are unknown, so if there are any, the group's agreement and margin are only lower bounds.
        """
        return self.outcomes.count(Outcome.STOPPED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolution:
    """The result of the second voting phase: one group's pseudo-label, and whether and how the group is trained on.

    The driver computes these for all groups of a step together, in group order.
    """

    group_id: int
    label_cluster: int
    """Index of the winning cluster of equivalent answers, or -1 if no pseudo-label was selected."""
    pseudo_label: str | None
    provenance: str
    """Origin of the label: "majority" for the group's own vote, or else the name of its source, such as a teacher."""
    agreement: float
    """Fraction of the votes that the winning answer received, or 0 if there is no winner.

    `voting.elect.denominator` selects which completions count toward the total. Completions that were aborted early
    count as not agreeing, so the value is a lower bound if there are any.
    """
    margin: float
    """The winning answer's fraction of the votes minus the runner-up's.

    Completions that were aborted early count as votes for the runner-up, which makes the margin a lower bound.
    """
    end_state: EndState | None
    """The reason for dropping the group from the batch, or None to keep it."""
    is_paid: bool = True
    """Whether the vote rule computes rewards.

    If False, the group earns only the terms of `voting.rewards` that need no label. Without such terms, it stays in the
    batch with zero rewards and no KL penalty.
    """
    weight: float = 1.0
    """Factor by which the group's advantages are multiplied."""
    penalty: float = 0.0
    """Amount subtracted from each of the group's advantages before `weight` is applied."""
    minority: tuple[float, ...] = ()
    """[C] Extra reward for the completions in each answer cluster, which lets minority answers earn some reward.

    A completion in cluster c gets `(1 - sum(minority)) * reward + minority[c]`, where `reward` comes from the vote
    rule. An empty tuple leaves the rewards unchanged.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoredGroup:
    """A group of completions together with its vote result and rewards."""

    group: RolloutGroup
    tally: Tally
    pseudo_label: str | None
    provenance: str
    agreement: float
    margin: float
    rewards: Float32Array
    """[k] Reward of each completion."""
    train_mask: NDArray[np.bool_]
    """[k] Whether each completion is trained on."""
    kl_mask: bool
    """Whether the KL penalty applies to this group."""
    num_unjudged: int = 0
    """Number of completions that got reward 0 because the vote rule's comparison timed out."""
    weight: float = 1.0
    """Factor by which the group's advantages are multiplied."""
    penalty: float = 0.0
    """Amount subtracted from each of the group's advantages before `weight` is applied."""
    vote_rewards: tuple[float, ...] | None = None
    """[k] The vote rule's own rewards, which are empty if the rule computed none. None if `voting.rewards` is unset."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreReceipt:
    """A group's completion lengths and rewards, which suffice to plan micro-batches without loading its tokens."""

    group_id: int
    prompt_tokens: int
    completion_tokens: tuple[int, ...]
    """[k] Length of each completion in tokens."""
    trained: tuple[bool, ...]
    """[k] Whether each completion is trained on."""
    truncated: tuple[bool, ...]
    """[k] Whether each completion was truncated at the token limit."""
    rewards: tuple[float, ...]
    """[k] Reward of each completion."""
    reward_hash: str
    """Hash of the rewards and the training mask, as 16 hex digits."""
    kl_mask: bool = True
    """Whether the KL penalty applies to the group."""
    num_unjudged: int = 0
    weight: float = 1.0
    """Factor by which the group's advantages are multiplied."""
    penalty: float = 0.0
    """Amount subtracted from each of the group's advantages before `weight` is applied."""
    vote_rewards: tuple[float, ...] | None = None
    """[k] The vote rule's own rewards, which are empty if the rule computed none. None if `voting.rewards` is unset."""

    @property
    def reward_sum(self) -> float:
        return sum(self.rewards)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingBatch:
    """The groups that one step trains on, in group order.

    `groups` holds `RolloutGroup` objects. In the driver, it holds Ray references to those objects instead.
    """

    step: int
    branch: int
    groups: tuple[Any, ...]
    receipts: tuple[ScoreReceipt, ...]
    """The completion lengths and rewards of each group, in the same order as `groups`."""

    @property
    def num_completions(self) -> int:
        return sum(sum(receipt.trained) for receipt in self.receipts)

    @property
    def num_tokens(self) -> int:
        """Total tokens in the completions that are trained on. This is the denominator of a token-mean loss."""
        return sum(n for r in self.receipts for n, used in zip(r.completion_tokens, r.trained, strict=True) if used)


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateStats:
    """Training statistics of one step, reduced over all learner ranks. Values are 0 if the step made no update."""

    step: int
    version: int
    """Policy version after the step."""
    num_updates: int = 0
    """Number of optimizer steps."""
    loss: float = 0.0
    """The loss, averaged over the tokens of the batch."""
    grad_norm: float = 0.0
    """Gradient norm before clipping."""
    kl: float = 0.0
    """Mean per-token KL divergence from the reference model (`learner.kl.reference`), or 0.0 if not computed."""
    entropy: float = 0.0
    """Mean token entropy of the policy in nats."""
    logprob_gap: float = 0.0
    """Mean absolute difference between learner and sampler log-probabilities of trained tokens, before the update."""
    clip_share: float = 0.0
    num_tokens: int = 0
    seconds: float = 0.0
    left_out: tuple[int, ...] = ()
    """Indices, within the batch, of the groups that were not trained on because of NaN or infinite values.

    A group is listed only if every optimizer step that included it was skipped.
    """
    extra: Mapping[str, float] = field(default_factory=dict)
    """Additional `learn/*` metrics, keyed by their full names."""


# ---- Compact, lossless serialization of groups and requests for transfer between processes

_HEAD = tuple(name for name in RolloutGroup.__dataclass_fields__ if name != "completions")


def _packed_group(group: RolloutGroup) -> tuple[Any, ...]:
    """Flatten a group into (group fields, scalars per completion, concatenated tokens, concatenated logprobs)."""
    head, completions = {name: getattr(group, name) for name in _HEAD}, group.completions
    scalars = [
        (c.index, c.text, c.finish_reason, [tuple(span) for span in c.spans], len(c.token_ids), len(c.rollout_logprobs))
        for c in completions
    ]
    if not completions:
        return head, scalars, np.zeros(0, np.int32), np.zeros(0, np.float32)
    tokens = np.concatenate([np.asarray(c.token_ids, np.int32) for c in completions])
    return head, scalars, tokens, np.concatenate([np.asarray(c.rollout_logprobs, np.float32) for c in completions])


def _unpacked_group(
    head: Mapping[str, Any], scalars: Sequence[Any], token_ids: Int32Array, logprobs: Float32Array
) -> RolloutGroup:
    completions = []
    token = value = 0
    for index, text, finish_reason, spans, num_tokens, num_logprobs in scalars:
        completions.append(
            Completion(
                index=index,
                token_ids=token_ids[token : token + num_tokens],
                text=text,
                rollout_logprobs=logprobs[value : value + num_logprobs],
                finish_reason=finish_reason,
                spans=tuple(VersionSpan(*span) for span in spans),
            )
        )
        token, value = token + num_tokens, value + num_logprobs
    return RolloutGroup(completions=tuple(completions), **head)


_PACKED_SEPARATELY = ("key", "prompt", "sampling", "past")
_REQUEST = tuple(name for name in GroupRequest.__dataclass_fields__ if name not in _PACKED_SEPARATELY)
_PROMPT = tuple(name for name in Prompt.__dataclass_fields__ if name != "token_ids")
_SAMPLING = tuple(SamplingSettings.__dataclass_fields__)
_REQUEST_VALUES, _PROMPT_VALUES, _SAMPLING_VALUES = (attrgetter(*names) for names in (_REQUEST, _PROMPT, _SAMPLING))


def packed_request(request: GroupRequest) -> GroupRequest | bytes:
    """Serialize a request for a Ray call to a sampler. The field `past` is omitted, because it is sent separately.

    Ray's pickler is slow for nested objects, so the request is converted to plain values and pickled here. A request
    that holds a Ray actor handle needs Ray's pickler, so it is returned as an object instead of bytes.
    """
    if request.voter is not None:
        return replace(request, past=())
    tokens = np.ascontiguousarray(request.prompt.token_ids, np.int32).tobytes()
    branch, role, group_id = request.key  # plain values avoid a class lookup by name on every pickle
    parts = _REQUEST_VALUES(request), _SAMPLING_VALUES(request.sampling), _PROMPT_VALUES(request.prompt), tokens
    return pickle.dumps((branch, role.value, group_id, *parts), pickle.HIGHEST_PROTOCOL)


def unpacked_request(packed: GroupRequest | bytes) -> GroupRequest:
    """Restore a request that `packed_request` serialized."""
    if isinstance(packed, GroupRequest):
        return packed
    branch, role, group_id, request, sampling, prompt, tokens = pickle.loads(packed)
    return GroupRequest(
        key=GroupKey(branch, Role(role), group_id),
        prompt=Prompt(token_ids=np.frombuffer(tokens, np.int32), **dict(zip(_PROMPT, prompt, strict=True))),
        sampling=SamplingSettings(**dict(zip(_SAMPLING, sampling, strict=True))),
        **dict(zip(_REQUEST, request, strict=True)),
    )
