"""Says where a run's labels and rewards come from, for its summaries and its model card."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from quorum.configs.schema import RunConfig, VotingSection
from quorum.configs.sections import Plugin, changed
from quorum.errors import ConfigError
from quorum.registry import built_in_name
from quorum.voting.sources import GroundTruthOptions, NoiseOptions, TableOptions, make_source

from ..records.guard_record import GuardRecord
from ..records.run_config import stored_config
from ..records.stretches import values_before, with_values
from .resume.stretch_text import stretches_in_force

_OWN_VOTE = "majority vote over its own answers"
_CONTROLS = {"random": "random rewards", "format_only": "rewards for the answer format alone"}


def describe_run(path: Path, config: RunConfig, name_of: Callable[[str], str] = str) -> str:
    """Return the words that complete "The model was trained ...", such as "on ground-truth answers".

    `name_of` formats the path of a label table or a teacher.
    """
    is_switched = GuardRecord(path).is_vote_switched
    last = stored_config(path) if is_switched else config  # `config` may have the labels of the guard's switch.
    stretches = stretches_in_force(path)
    methods: list[str] = []
    words = []
    for step in sorted({0, *(stretch.step for stretch in stretches)}):
        later = [stretch for stretch in stretches if stretch.step > step]
        method = _describe_rewards(with_values(last, values_before(later)).voting, name_of)
        if methods[-1:] != [method]:
            methods.append(method)
            words.append(f"after step {step} {method}" if step else method)
    if is_switched:
        switched = changed(last.voting, {"labels": config.guard.safe_labels})
        words.append(f"after a rollback {_describe_rewards(switched, name_of)}")
    return ", and ".join(words)


def _describe_rewards(section: VotingSection, name_of: Callable[[str], str]) -> str:
    terms = [term.key for term in section.rewards if term.weight]
    others = ", ".join(key for key in terms if key != "vote")
    if others and "vote" not in terms:
        text = f"with rewards from {others}"
        # A reward function can receive the label.
        return text if section.uses_own_vote else f"{text}, given {_describe_labels(section.labels, name_of)}"
    text = _describe_vote(section, name_of)
    return f"{text}, and with rewards from {others}" if others else text


def _describe_vote(section: VotingSection, name_of: Callable[[str], str]) -> str:
    rule = built_in_name("rule", section.rule.name)
    labels = _OWN_VOTE if section.uses_own_vote else _describe_labels(section.labels, name_of)
    if rule in _CONTROLS:
        return f"as a control, with {_CONTROLS[rule]}"
    if rule == "inverted":
        return f"as a control, with rewards for disagreeing with {labels}"
    return f"without labels, by {labels}" if section.uses_own_vote else f"on {labels}"


def _describe_labels(labels: Plugin, name_of: Callable[[str], str]) -> str:
    """Describe the labels of a source other than the plain vote."""
    setting = f"voting.labels={labels.name}"
    try:
        source, options = make_source(labels)
    except ConfigError:  # A report does not import the run's plug-ins.
        return f"the labels of {setting}"
    if isinstance(options, GroundTruthOptions):
        is_partial = options.share.least < 1 or bool(options.data_sources)
        text = "ground-truth answers for some prompts" if is_partial else "ground-truth answers"
    elif isinstance(options, TableOptions):
        text = f"the labels in {name_of(options.path)}"
    elif source.supply == "teacher":
        model = getattr(options, "model", None)
        teacher = name_of(model) if model else "a copy of itself"
        text = f"votes by {teacher}" if source.electorate == "jury" else f"votes by itself and {teacher}"
    else:
        text = "votes over its own answers"
    if isinstance(options, NoiseOptions) and options.noise:
        text += f", of which {options.noise:.0%} were made wrong"
    return f"{text} ({setting})"
