"""Checks the prompts before a run, and tests that answers in the format that they request can be extracted."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from quorum.configs.schema import DataSource, RunConfig, VotingSection
from quorum.data.ground_truth.answer_forms import AUTO_EXTRACTOR, FORMAT_NAMES, example_completion, requested_formats
from quorum.data.prompts.loading import PromptSet
from quorum.data.prompts.render import Remark
from quorum.types import Prompt
from quorum.voting.api import Voting
from quorum.voting.extract import entry_of

# ---- Notes on the rendered prompts

MAX_DISTINCT_FRACTION = 0.8
"""A warning about duplicates is shown if (distinct prompt texts) / (all prompts) is at most this value."""
_REMARK_NOTES = {
    Remark.CARRIES_TEMPLATE: "already contain the chat template. They get the prompt suffix, but no second template "
    "and no system prompt.",
    Remark.CARRIES_ANOTHER: "appear to contain another model's chat template.",
    Remark.NO_HEADER: "end without an assistant header, so the model may continue the question.",
    Remark.ENDED: "end with an end-of-text token. Check whether the tokenizer appends one.",
    Remark.ANSWER_LEFT_OUT: "end with an assistant turn, which is removed because it may hold the answer. If the "
    "model should continue that turn of a chat, set {section}.0.continue_final_message=true, with the index of its "
    "data source.",
    Remark.ASKED_ALREADY: "already request an answer format, so the format instruction in the prompt suffix is not "
    "added to them.",
    Remark.TWO_FORMATS: "name an answer format, such as ####, but the prompt suffix asks them for another one. To ask "
    "for one format, set data.prompt_suffix='' (or the data source's prompt_suffix) and voting.extractor=auto.",
    Remark.TOOLS_IGNORED: "have tool definitions that the model does not see, because no chat template inserts them. "
    "Set data.chat_template to a template that uses `tools`, or describe the tools in the prompt.",
    Remark.CALLS_LEFT_OUT: "have earlier turns with tool_calls, which the model does not see. Calls are rendered only "
    "by a chat template.",
}


def prompt_notes(train: PromptSet, evaluation: PromptSet | None, num_shared: int = 0) -> list[str]:
    """Return notes on prompts that are too long, malformed, duplicated or used for both training and evaluation."""
    notes = _notes_on(train, "training") + (_notes_on(evaluation, "evaluation") if evaluation is not None else [])
    if evaluation is not None and num_shared:
        notes.append(
            f"{num_shared:,} of {len(evaluation.prompts):,} evaluation prompts are also training prompts, so their "
            "accuracy is not a held-out result. By default, the run then selects no model by its accuracy."
        )
    return list(dict.fromkeys(notes))


def instruction_notes(config: RunConfig) -> list[str]:
    """Warn if the training sources differ in their suffix or system prompt, and an evaluation set has none of them."""
    notes = []
    for name in ("prompt_suffix", "system_prompt"):
        shared = getattr(config.data, name)
        trained = [getattr(source, name) for source in config.data.train]
        if len(set(trained)) > 1 and None not in trained and shared not in trained:
            notes += [
                f"Every training source sets its own {name}, but the evaluation set {source.path} uses "
                f"data.{name}={shared!r}. To prompt it as in training, set evaluation.data.{index}.{name}."
                for index, source in enumerate(config.evaluation.data)
                if getattr(source, name) is None
            ]
    return notes


def _notes_on(prompts: PromptSet, kind: str) -> list[str]:
    """Return the notes on one set of prompts. `kind` is "training" or "evaluation"."""
    facts, count = prompts.facts, len(prompts.prompts)
    notes = []
    if dropped := prompts.num_dropped_too_long:
        notes.append(f"{dropped:,} {kind} prompts are longer than data.max_prompt_tokens and are skipped.")
    if facts is None:
        return notes
    section = "data.train" if kind == "training" else "evaluation.data"
    for remark, text in _REMARK_NOTES.items():
        if remark in facts.remarks:
            notes.append(f"{facts.remarks[remark]:,} of {count:,} {kind} prompts {text.format(section=section)}")
    notes += facts.notes
    if count and facts.num_distinct <= MAX_DISTINCT_FRACTION * count:
        effect = "Duplicates are kept." if kind == "training" else "The copies of a question are averaged."
        notes.append(f"The {count:,} {kind} prompts contain only {facts.num_distinct:,} distinct texts. {effect}")
    return notes


# ---- Checks that the extractor can read the answer format that the prompts request

# The reasoning in the example completions. An extractor that returns it has failed to isolate the final answer.
_REASONING = "3 + 4"
# The answers in the example completions. Some extractors accept only numbers, and others only letters.
_EXAMPLE_ANSWERS = ("7", "B")


class FormatCheck(NamedTuple):
    """The result of testing whether answers in a prompt's requested format can be extracted from completions."""

    formats: tuple[str, ...]
    """Names of the answer formats that the prompt asks for. There may be none."""
    is_read: bool | None
    """Whether the answer extractor can read at least one of the requested formats. None if the test could not tell."""
    setting: str
    """The name of the setting that selects the answer extractor, such as `voting.extractor`."""
    prompt: str
    """The text of the prompt that was checked."""
    note: str | None
    """A warning if the extractor cannot read the requested format."""


def check_formats(
    config: RunConfig, prompts: PromptSet, sources: Sequence[DataSource], section: str
) -> list[FormatCheck]:
    """Test, for each data source, that answers in the format that its first prompt requests can be extracted.

    `section` names the setting that lists `sources`, such as `data.train`, for use in the warnings.
    """
    parts = prompts.facts.parts if prompts.facts is not None else ()
    firsts = [(index, part.start) for index, part in enumerate(parts) if part.stop > part.start] or [(0, 0)]
    checks = []
    with Voting(VotingSection(extractor=config.voting.extractor), plugins=config.run.plugins) as voting:
        for index, place in firsts:
            source = sources[index]
            has_tools = bool(source.columns.tools or config.rollout.tools)
            names, is_read = _test_extractor(voting, prompts.prompts[place], source, has_tools=has_tools)
            if not is_read and entry_of(source.extractor or config.voting.extractor.name).is_canonical:
                is_read = None  # The example answers are not records, tool calls or classes.
            setting = f"{section}.{index}.extractor" if source.extractor else "voting.extractor"
            note = (
                f"The first prompt of {source.path} asks for an answer as {' or '.join(names)}, which "
                f"{setting}={source.extractor or config.voting.extractor.name} cannot extract. "
                f"Set {setting}={AUTO_EXTRACTOR}."
            )
            text = prompts.prompts[place].text
            checks.append(FormatCheck(names, is_read, setting, text, note if names and is_read is False else None))
    return checks


def _test_extractor(
    voting: Voting, prompt: Prompt, source: DataSource, *, has_tools: bool
) -> tuple[tuple[str, ...], bool | None]:
    """Test whether the data source's answer extractor can read the answer format that `prompt` requests.

    Returns:
        (names of the requested formats, whether one of them was read). The second value is None if no example in any
        format was read. The extractor may then expect other answers, such as class names, so the test proves nothing.
    """
    # With tools, the chat template asks for JSON inside a tool call, which is not the format of the answer.
    own = requested_formats("\n".join(message.content for message in prompt.messages))
    ignores_json = has_tools and all(form.name != "JSON" for form in own)
    forms = [form for form in requested_formats(prompt.text) if not (ignores_json and form.name == "JSON")]
    examples = {
        (name, answer): example_completion(name, answer, prompt.text) if name else f"{_REASONING} = {answer}."
        for name in ("", *FORMAT_NAMES)
        for answer in _EXAMPLE_ANSWERS
    }
    tallies = voting.tally([[text] for text in examples.values()], extractors=[source.extractor] * len(examples))
    read = {
        (name, answer)
        for (name, answer), tally in zip(examples, tallies, strict=True)
        if (found := tally.answers[0]) is not None and answer in found and _REASONING not in found
    }
    names = tuple(form.name for form in forms)
    answers = ("B",) if forms and forms[0].answer == "B" else _EXAMPLE_ANSWERS
    if any((name, answer) in read for name in names or ("",) for answer in answers):
        return names, True
    return names, False if read else None
