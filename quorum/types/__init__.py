"""Immutable data types that are passed between Quorum's pipeline stages.

    Prompt -> [rollout] RolloutGroup -> [voting] Tally -> Resolution -> ScoreReceipt
    -> [learner] TrainingBatch -> UpdateStats

A group is the set of completions sampled for one prompt. In shape annotations, k is the number of completions in a
group, T the number of tokens and C the number of answer clusters. numpy is the only third-party import.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..sync.messages import AdapterMerge as AdapterMerge  # Engine plug-ins import these messages from this module.
from ..sync.messages import TensorMeta as TensorMeta
from ..sync.messages import TransferInit as TransferInit
from ..sync.messages import WeightManifest as WeightManifest
from ..sync.messages import WeightReceipt as WeightReceipt
from ..sync.messages import WeightUpdate as WeightUpdate
from ..text.questions import question_of
from .cache_use import CacheUse
from .update_stats import ComputedTokens as ComputedTokens
from .update_stats import RankSpan as RankSpan
from .update_stats import UpdateStats as UpdateStats

Int32Array = NDArray[np.int32]
Float32Array = NDArray[np.float32]
Routes = NDArray[np.uint8 | np.uint16]
"""[tokens, layers with experts, experts per token] The experts that a sampler chose in a mixture of experts."""

COMPLETION_INDEX_BITS = 20
"""The number of low bits of a sampling seed that hold the completion's index among its prompt's completions."""


class Role(StrEnum):
    """The purpose for which a prompt's completions (a group) are generated, such as training or evaluation.

    Groups are numbered separately for each purpose, and separately after each rollback of the run.
    """

    TRAIN = "train"
    EVAL = "eval"
    TEACHER = "teacher"
    PROBE = "probe"
    LABEL = "label"
    HEALTH = "health"
    GREEDY = "greedy"
    PILOT = "pilot"


class Outcome(StrEnum):
    """The result of extracting an answer from one completion for the vote."""

    ANSWERED = "answered"
    UNPARSED = "unparsed"
    TRUNCATED = "truncated"
    TIMED_OUT = "timed_out"
    ERROR = "error"
    STOPPED = "stopped"
    """Generation was aborted because the vote's winner was already certain. Counts as not agreeing with it."""
    INELIGIBLE = "ineligible"
    """The answer is well formed but cannot win, such as an empty list. It can stop another answer from winning."""
    INVALID = "invalid"
    """An answer was found but cannot be evaluated, such as an SQL query that fails."""


class EndState(StrEnum):
    """The final outcome of a prompt's completions: they were trained on, or dropped for the given reason."""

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
    UNANIMOUS = "dropped:unanimous"
    SKIPPED = "dropped:skipped"
    QUARANTINED = "quarantined"


class CallStatus(StrEnum):
    """The outcome of one tool call."""

    OK = "ok"
    MALFORMED = "malformed"
    """The call was not run, because it cannot be parsed, names no known tool or has unsuitable arguments."""
    ERROR = "error"
    """The tool raised an exception, or its process died."""
    TIMED_OUT = "timed_out"


FinishReason = Literal["stop", "length", "abort"]
Device = Literal["cpu", "cuda"]
WeightBackend = Literal["gloo", "nccl", "ipc"]
"""Transport for weight sync. `ipc` is for a sampler that is colocated with a learner rank on the same GPU."""


class GroupKey(NamedTuple):
    """The unique ID of a group (the completions of one prompt). It stays the same after a restart or resume.

    `branch` is the number of times that the run had been rolled back when the group was generated.
    """

    branch: int
    role: Role
    group_id: int


class VersionSpan(NamedTuple):
    """A range of tokens within a completion that were all sampled with the same version of the policy weights.

    The range begins at token `start`. It ends where the completion's next span begins, or at the last token.
    """

    version: int
    start: int


def prompt_id_of(source: str, row_key: str) -> str:
    """Return a stable prompt ID: the 128-bit BLAKE2b hash of the source name and row key, as 32 hex digits."""
    return hashlib.blake2b(f"{source}\0{row_key}".encode(), digest_size=16).hexdigest()


def group_seed(run_seed: int, key: GroupKey) -> int:
    """Return the base sampling seed for one prompt's completions (a group). Completion i uses this seed plus i.

    The seed depends only on the run's seed and the group's ID, never on timing or on the sampler. Its lowest
    `COMPLETION_INDEX_BITS` bits are zero, so adding i never gives the seed of another group.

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


class Declarations(NamedTuple):
    """What a prompt tells the model about its possible answers. It never says which answer is right."""

    choices: Mapping[str, str] = {}
    """The text of each choice, by the label under which the model sees it."""
    tools: Mapping[str, Mapping[str, Any]] = {}
    """The JSON Schema of each parameter, by tool name and parameter name."""
    cased: str = ""
    """The lowercase letters that the question uses in both cases, as for the radii R and r."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompt:
    """One unlabeled prompt, created by `data.prompts` and sent to the samplers.

    It deliberately has no answer field. Ground-truth answers are kept in `data.ground_truth.references`.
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
    question_hash: str = ""
    """Identifies the question, whatever its prompt format. It is empty if the prompt was not read from a data set."""
    declared: Declarations = Declarations()

    @property
    def question(self) -> str:
        """The key that all copies of this prompt's question share."""
        return question_of(self.question_hash, self.text, self.prompt_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplingSettings:
    """The sampling parameters, such as the temperature, with which a prompt's completions are generated."""

    num_completions: int
    temperature: float
    top_p: float
    max_completion_tokens: int
    top_k: int = 0
    """Number of most likely tokens to sample from. 0 disables top-k sampling."""
    stop: tuple[str, ...] = ()
    """Strings that end a completion, in addition to the EOS token.

    A stop string is removed from the completion's text, except for any part that is needed to read the answer.
    """
    min_p: float = 0.0
    """Lowest probability of a sampled token, as a fraction of the most likely token's. 0 disables min-p sampling."""
    keeps_closing_marks: bool = True
    """Whether a closing tag, bracket or code fence stays in the completion's text when it is part of a stop string.

    For example, with the stop string `</answer>`, the text `<answer>5</answer>` keeps its closing tag.
    """
    answer_endings: tuple[str, ...] = ()
    """Strings, such as `</a>`, by which the answer extractor recognizes the end of an answer.

    They stay in the completion's text even if they are part of a stop string, which is normally removed.
    """
    kept_tokens: tuple[str, ...] = ()
    """Special tokens that stay in the completion's text because the answer extractor needs them."""


class ActorName(NamedTuple):
    """The arguments with which `ray.get_actor` finds an actor. They are much cheaper to send than its handle."""

    name: str
    namespace: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRequest:
    """A request that asks a sampler for one prompt's completions (a group)."""

    key: GroupKey
    prompt: Prompt
    sampling: SamplingSettings
    seed: int
    """Sampling seed from `group_seed`. Completion i uses `seed + i`."""
    required_version: int
    """The version of the policy weights that the sampler must use for this request."""
    allows_newer: bool = False
    """Whether the sampler may use a policy version newer than `required_version`.

    If so, the version may also change in the middle of a completion.
    """
    attempt: int = 0
    """How many times this request has already been tried on a sampler that then failed."""
    indices: tuple[int, ...] | None = None
    """The indices of the completions to generate, if a prompt is split across samplers. None generates all.

    The result holds only these completions, and they keep their original indices.
    """
    vote_only: tuple[int, ...] = ()
    """Indices of the completions that are generated only to vote, and are not trained on.

    The sampler may abort these completions once their answers can no longer change the winner. An empty tuple disables
    this early stopping.
    """
    voter: Any = None
    """The voting worker (a Ray actor) that tells the sampler when the winner of the vote is certain.

    The sampler can then abort the remaining completions. The value is None if this early stopping is off.
    """
    reader: ActorName | None = None
    """The voting worker that reads each answer as soon as its completion ends, if the extractor is slow."""

    @property
    def drawn(self) -> tuple[int, ...]:
        """Indices of the completions that this request generates."""
        return tuple(range(self.sampling.num_completions)) if self.indices is None else self.indices


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolResult:
    """One tool call that the model made, and the text that it got back."""

    name: str
    """The name of the tool. It may be empty if the call is malformed."""
    arguments: str
    """The arguments as the text of a JSON object. A malformed call may have any text here."""
    output: str
    """The tool's output, or an error message unless the status is OK."""
    status: CallStatus
    value: str | None = None
    """What reward functions receive, as the Python literal of a list or a string. None means `output`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """The tokens that were inserted into a completion after a turn that called tools. They are never trained on."""

    position: int
    """The number of sampled tokens before the observation.

    It is at least 1, and greater than the position of the previous observation.
    """
    token_ids: Int32Array
    """The inserted token IDs: the tools' output with its markup.

    At least one sampled token follows them. If the completion ended before the model read the output, the array is
    empty and `position` is the completion's length.
    """
    turn_text: str = ""
    """The text that the model wrote in the turn before the observation, including its calls."""
    text: str = ""
    """The inserted tokens as text."""
    results: tuple[ToolResult, ...] = ()
    """The turn's calls and their output, in the order in which the model wrote them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Completion:
    """One sampled response of the model, with its exact tokens and their log-probabilities.

    `token_ids` includes the EOS token if the model produced it (finish reason "stop"), and the loss covers that token.
    `text` omits special tokens. A completion truncated at the token limit has finish reason "length".

    A completion that calls tools (an episode) has several turns. `token_ids` then holds the sampled tokens of all turns
    and no tool output. `text` holds only the final turn, so a tool's output cannot vote.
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
    """The version of the policy weights that sampled each range of tokens. The first range starts at token 0."""
    observations: tuple[Observation, ...] = ()
    """The tool output that the model received between its turns, in order."""
    routes: Routes | None = None
    """The routes of the sampled tokens and the tool output, without the last token. None without routing replay."""

    @property
    def num_observation_tokens(self) -> int:
        return sum(len(observation.token_ids) for observation in self.observations)

    @property
    def transcript(self) -> str:
        """The text of all turns, with the tools' output between them."""
        return "".join(observation.turn_text + observation.text for observation in self.observations) + self.text

    def observation_bytes(self) -> bytes:
        """Encode the observations' positions and tokens for hashing and comparing. The result is empty without any."""
        return b"".join(
            np.concatenate([[seen.position, len(seen.token_ids)], seen.token_ids]).astype(np.int32).tobytes()
            for seen in self.observations
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupScores:
    """The policy's confidence in each completion of one prompt, computed from its next-token distributions."""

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
    question_hash: str | None = None
    """The prompt's `question_hash`, or None if it has none."""
    scores: GroupScores | None = None
    """The policy's confidence in each completion. It is set only during voting, and only if the vote rule uses it."""
    columns: Mapping[str, Any] = field(default_factory=dict)
    """The prompt's values in the data set columns that `voting.columns` names. Set only during voting, never saved."""
    messages: tuple[Message, ...] = ()
    """The prompt's chat messages. They are set only during voting, and only if a reward function receives them."""
    prompt_routes: Routes | None = None
    """The routes of the prompt's tokens, or None without routing replay."""
    declared: Declarations = Declarations()
    """The prompt's choices and tools. Set only during voting, never saved."""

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
            if completion.observations:
                digest.update(completion.observation_bytes())
        return digest.hexdigest()


class PromptData(NamedTuple):
    """The parts of a prompt that a voting worker receives along with the completions."""

    columns: Mapping[str, Any]
    messages: tuple[Message, ...] = ()
    declared: Declarations = Declarations()

    def attach_to(self, group: RolloutGroup) -> RolloutGroup:
        """Return a copy of `group` that has these parts."""
        return replace(group, columns=self.columns, messages=self.messages, declared=self.declared)


class ToolUse(NamedTuple):
    """Counts of the tool calls in one prompt's completions."""

    num_callers: int
    """Number of completions with at least one call."""
    num_tokens: int
    """Number of tokens of tool output."""
    status_counts: Mapping[CallStatus, int]
    """Number of calls with each status."""
    failures: tuple[tuple[CallStatus, str], ...] = ()
    """One example for each status of failure: the tool's name and the start of its error message."""

    @classmethod
    def of(cls, completions: Sequence[Completion]) -> ToolUse | None:
        """Count the calls in `completions`. Return None if there is none."""
        if not (callers := [one for one in completions if one.observations]):
            return None
        results = [result for one in callers for seen in one.observations for result in seen.results]
        statuses = Counter(result.status for result in results)
        failed = (one for one in results if one.status != CallStatus.OK)
        failures = {one.status: f"{one.name[:50] or 'unreadable call'}: {one.output[:200]}" for one in failed}
        num_tokens = sum(one.num_observation_tokens for one in callers)
        return cls(len(callers), num_tokens, dict(statuses), tuple(failures.items()))


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutMetadata:
    """Statistics that a sampler reports to the driver after it has generated one prompt's completions."""

    group_id: int
    sampler_id: str
    finish_counts: Mapping[str, int]
    """Number of completions with each finish reason."""
    num_tokens: int
    """Total number of completion tokens in the group."""
    num_prompt_tokens: int
    """Length of the prompt in tokens, counted once for the group."""
    num_prefilled_tokens: int
    """Prompt tokens that the engine prefilled: prompt length times number of completions, minus prefix cache hits."""
    versions: tuple[int, ...]
    """The versions of the policy weights that were used to sample these completions."""
    seconds: float
    """Time from the request until the last completion finished."""
    content_hash: str
    tool_use: ToolUse | None = None
    lengths: tuple[int, ...] = ()
    """[k] Length of each completion in tokens."""
    num_engine_tokens: int = 0
    """Tokens that the engine generated during `seconds`, for all of its requests. 0 if unknown."""
    cache_use: CacheUse | None = None
    """The engine's passes since the sampler's previous group finished, or None if the engine does not count them."""

    @classmethod
    def of(cls, group: RolloutGroup, *, sampler_id: str, num_prefilled_tokens: int, seconds: float) -> RolloutMetadata:
        """Compute the statistics, such as token counts, of one prompt's finished completions."""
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
            tool_use=ToolUse.of(completions),
            lengths=tuple(len(completion.token_ids) for completion in completions),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RevealedLabel:
    """A label that training is allowed to use, taken from the ground truth or from a label table.

    Only `data.ground_truth.references` creates these objects.
    """

    prompt_id: str
    answer: str
    provenance: str
    """Origin of the label: "ground_truth" or "table"."""


class TermValues(NamedTuple):
    """The scores that one reward function, or the verifier, gave to each completion of one prompt."""

    name: str
    label: str | None
    """The pseudo-label that was passed to the reward function, or None if the function needs no label."""
    values: tuple[float | None, ...]
    """[k] Each completion's score before weighting, or None if the reward function does not apply to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tally:
    """The vote counts for one prompt: its completions' answers, sorted into sets of equivalent answers and counted.

    Each set of equivalent answers is called a cluster. Votes can also come from an external source, such as a teacher
    model, a paraphrase of the prompt or a ground-truth label. External votes are stored in `jury` and are sorted into
    the same clusters.
    """

    group_id: int
    answers: tuple[str | None, ...]
    """[k] Canonical answer of each completion, or None if the completion abstains."""
    outcomes: tuple[Outcome, ...]
    """[k] Result of answer extraction for each completion."""
    cluster: tuple[int, ...]
    """[k] For each completion, the number of its answer. Equivalent answers have the same number.

    The number is an index into `sizes` and `representatives`, or -1 if the completion has no answer.
    """
    sizes: tuple[int, ...]
    """[C] How many completions gave each distinct answer, in order of first appearance.

    Equivalent answers count as one. The count is 0 if only an external voter, such as a teacher model, gave the answer.
    """
    representatives: tuple[str, ...]
    """[C] The text of each distinct answer. Among equivalent spellings, the choice does not depend on their order."""
    num_intransitive_merges: int = 0
    """Number of unequal answer pairs (A, C) that were counted as one answer because A equals B and B equals C."""
    num_undecided_pairs: int = 0
    """Number of answer comparisons that failed or timed out. Those pairs count as unequal."""
    is_doubtful: bool = False
    """Whether the most common answer looks wrongly extracted: it is implausible, or part of a longer expression."""
    weights: tuple[float, ...] = ()
    """[k] Weight of each completion's vote. Empty means that every vote has weight 1."""
    jury: tuple[int, ...] = ()
    """The votes from external voters, such as a teacher model. Each is the index of a distinct answer.

    The indices refer to `representatives`. An index is -1 if that voter gave no answer.
    """
    jury_provenance: str = ""
    """The name of the source of external votes, such as a teacher model. Empty if there are no external votes."""
    entropies: tuple[float, ...] = ()
    """[k] Mean token entropy of each completion (see `GroupScores`). Empty unless the vote rule needs it."""
    self_certainties: tuple[float, ...] = ()
    """[k] Confidence in each completion: KL(uniform || next-token distribution) averaged over tokens.

    The tuple is empty unless the vote rule needs it.
    """
    similarities: tuple[float, ...] = ()
    """[C * C] The similarity, from 0 to 1, between every two of the C distinct answers, as a flattened matrix.

    The tuple is empty unless the vote rule gives partial credit, as the rules `fields` and `consensus` do.
    """
    terms: tuple[TermValues, ...] = ()
    """The results of the configured reward functions and verifier, sorted by name."""
    ineligible: tuple[str | None, ...] = ()
    """[k] The answer of each completion with the outcome INELIGIBLE, and None for the others. Empty if there is none.

    The answer is "" if the completion declines or finds nothing. If it equals an answer in `representatives`, it has
    that spelling.
    """
    jury_ineligible: tuple[str, ...] = ()
    """The ineligible answers of the external voters, one per voter that gave such an answer."""
    advice: str = field(default="", compare=False)
    """A warning that the extractor's options do not suit these completions, or "". It is not stored with the run."""

    @property
    def num_stopped(self) -> int:
        """Number of completions that were aborted because they could no longer change the winning answer.

        Their answers are unknown, so if there are any, the group's agreement and margin are only lower bounds.
        """
        return self.outcomes.count(Outcome.STOPPED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolution:
    """The outcome of the vote on one prompt: its pseudo-label, and whether and how its completions are trained on.

    The driver decides these outcomes for all prompts of a step together, in a fixed order.
    """

    group_id: int
    label_cluster: int
    """The index of the winning answer among the prompt's distinct answers, or -1 if there is no pseudo-label."""
    pseudo_label: str | None
    provenance: str
    """The label's source: "majority" for the policy's own vote, or the name of another source such as a teacher."""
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
    """The reason why this prompt's completions are dropped from the training batch, or None if they are kept."""
    is_paid: bool = True
    """Whether the prompt's completions receive rewards from the vote.

    If False, they receive only the extra rewards in `voting.rewards` that need no label. If there are none, the
    completions stay in the batch with zero reward and no KL penalty.
    """
    weight: float = 1.0
    """Factor that multiplies the advantages of all of this prompt's completions."""
    penalty: float = 0.0
    """Amount subtracted from each completion's advantage, before the advantage is multiplied by `weight`."""
    minority: tuple[float, ...] = ()
    """[C] An extra reward for each distinct answer, which lets answers that lost the vote earn some reward.

    A completion with answer c gets `(1 - sum(minority)) * reward + minority[c]`, where `reward` is its usual reward
    from the vote. An empty tuple leaves the rewards unchanged.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoredGroup:
    """One prompt's completions, together with the result of their vote and their rewards."""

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
    """Number of completions that got reward 0 because the vote rule timed out while comparing their answers."""
    weight: float = 1.0
    """Factor that multiplies the advantages of all of this prompt's completions."""
    penalty: float = 0.0
    """Amount subtracted from each completion's advantage, before the advantage is multiplied by `weight`."""
    vote_rewards: tuple[float, ...] | None = None
    """[k] Each completion's reward from the vote alone, without the extra rewards in `voting.rewards`.

    The value is None if no extra rewards are configured, and empty if the vote gave no rewards.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreReceipt:
    """The lengths and rewards of one prompt's completions, without their tokens. Used to plan micro-batches."""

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
    """Factor that multiplies the advantages of all of this prompt's completions."""
    penalty: float = 0.0
    """Amount subtracted from each completion's advantage, before the advantage is multiplied by `weight`."""
    vote_rewards: tuple[float, ...] | None = None
    """[k] Each completion's reward from the vote alone, without the extra rewards in `voting.rewards`.

    The value is None if no extra rewards are configured, and empty if the vote gave no rewards.
    """
    loss_weight: float = 1.0
    """Factor on this prompt's whole loss, which makes up for the prompts that adaptive sampling left out."""
    originals: tuple[int, ...] = ()
    """[k] For each completion, the index of the first one with the same tokens and the same tool output.

    If the tuple is empty, all completions count as distinct.
    """
    observation_tokens: tuple[int, ...] = ()
    """[k] Tokens of tool output in each completion, which `completion_tokens` omits. Empty if the group has none."""
    prompt_hashes: tuple[int, ...] = ()
    """The result of `prefix_hashes` for the prompt, from which the driver finds prompts that start alike."""

    @property
    def reward_sum(self) -> float:
        return sum(self.rewards)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingBatch:
    """The completions and rewards that one step trains on.

    `groups` holds one `RolloutGroup` per prompt. In the driver, it holds Ray references to those objects instead.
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


_HEAD = tuple(name for name in RolloutGroup.__dataclass_fields__ if name not in ("completions", "prompt_routes"))


def _packed_group(group: RolloutGroup) -> tuple[Any, ...]:
    """Flatten one prompt's completions into a few arrays, which are faster to pickle.

    The result is (fields of the group, scalar fields of each completion, all token IDs, all log-probabilities). If a
    completion called tools, the observations of each completion follow. With routing replay, the routes follow those.
    """
    head, completions = {name: getattr(group, name) for name in _HEAD}, group.completions
    scalars = [
        (c.index, c.text, c.finish_reason, [tuple(span) for span in c.spans], len(c.token_ids), len(c.rollout_logprobs))
        for c in completions
    ]
    if not completions:
        return head, scalars, np.zeros(0, np.int32), np.zeros(0, np.float32)
    tokens = np.concatenate([np.asarray(c.token_ids, np.int32) for c in completions])
    packed = head, scalars, tokens, np.concatenate([np.asarray(c.rollout_logprobs, np.float32) for c in completions])
    observations = [c.observations for c in completions]
    if group.prompt_routes is not None:
        head["prompt_routes"] = group.prompt_routes
        return *packed, observations, [c.routes for c in completions]
    return (*packed, observations) if any(observations) else packed


def _unpacked_group(
    head: Mapping[str, Any],
    scalars: Sequence[Any],
    token_ids: Int32Array,
    logprobs: Float32Array,
    observations: Sequence[tuple[Observation, ...]] = (),
    routes: Sequence[Routes | None] = (),
) -> RolloutGroup:
    completions: list[Completion] = []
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
                observations=observations[len(completions)] if observations else (),
                routes=routes[len(completions)] if routes else None,
            )
        )
        token, value = token + num_tokens, value + num_logprobs
    return RolloutGroup(completions=tuple(completions), **head)
