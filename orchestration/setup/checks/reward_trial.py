"""Warns about the user's reward functions before a run, and calls each of them once during a dry run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from quorum.configs.reward_sections import VERIFIER
from quorum.configs.schema import VotingSection
from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
from quorum.errors import QuorumError
from quorum.types import Prompt, RolloutGroup
from quorum.utils.coroutines import map_concurrently, run_in_thread
from quorum.voting.inputs import group_of_texts
from quorum.voting.rewards.reward_functions import LoadedFunction, RewardFunctions, input_warnings, load_functions
from quorum.voting.workers.pool import START_SECONDS

_CALL = '{"name": "search", "arguments": {"query": "example"}}'
_EXAMPLES = {
    AnswerKind.SHORT: ("The answer is \\boxed{42}.\n#### 42", "42"),
    AnswerKind.RECORD: ('{"name": "example"}',) * 2,
    AnswerKind.TOOL_CALL: (f"<tool_call>{_CALL}</tool_call>", f"[{_CALL}]"),
    AnswerKind.LABEL: ("yes",) * 2,
    AnswerKind.QUERY: ("```sql\nSELECT 42\n```", "SELECT 42"),
    AnswerKind.TEXT: ("This is an example.",) * 2,
}
"""A made-up completion and its answer, for each kind of task."""


def reward_notes(section: VotingSection) -> list[str]:
    """Return warnings about the inputs of the reward functions, without calling any function."""
    return input_warnings(section, load_functions(section))


def trial_notes(section: VotingSection, prompts: Sequence[Prompt]) -> list[str]:
    """Call each reward function and the verifier on a made-up completion of the first prompt, and describe failures.

    The calls run in subprocesses, as in training, and end after `voting.service.reward_seconds`. A function that the
    user has not approved is neither imported nor called.
    """
    if not section.functions or not prompts:
        return []
    group, answer = _made_up_group(section, prompts[0])
    try:
        errors = _call_each(section, group, answer)
    except QuorumError as error:
        return [f"The reward functions could not be tried. {error}"]
    return [
        f"A trial call failed. {error} The call used the first prompt and the made-up completion "
        f"{group.completions[0].text!r}. Such a failure would end a run."
        for error in errors
        if error
    ]


def _call_each(section: VotingSection, group: RolloutGroup, answer: str) -> list[str | None]:
    """Return the error message of each function, or None if its call succeeded."""
    functions, service = RewardFunctions(section), section.service

    async def call(function: LoadedFunction) -> str | None:
        has_label = function.needs_label or function.name == VERIFIER
        return (await functions.call(function, group, {0: answer if has_label else None})).get("error")

    try:
        work = map_concurrently(functions.loaded, call, service.reward_workers)
        return run_in_thread(work, START_SECONDS + service.reward_seconds, lambda: functions.num_calls)
    finally:
        functions.pool.stop()


def _made_up_group(section: VotingSection, prompt: Prompt) -> tuple[RolloutGroup, str]:
    """Return a group with one made-up completion of `prompt`, and the answer of that completion."""
    kind = answer_kind(section, prompt.extractor)
    text, answer = _EXAMPLES[kind]
    if kind is AnswerKind.LABEL:
        text = answer = str(next(iter(section.extractor.options.get("classes", ())), answer))
    group = group_of_texts(0, [text], prompt.prompt_id)
    completion = replace(group.completions[0], token_ids=prompt.token_ids[-len(text.split()) :])
    group = replace(group, completions=(completion,), prompt_text=prompt.text, data_source=prompt.data_source)
    return replace(group, messages=prompt.messages, columns=prompt.columns), answer
