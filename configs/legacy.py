"""Lets a run from an earlier release keep that release's answer extraction, prompt rendering and batching.

Old implementations have the suffix `_1`. For example, `boxed_1` is the old version of the answer extractor `boxed`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

from .schema import DataSource, Plugin, RunConfig
from .sections import changed

EXTRACTION_VERSION = 8
"""Current version of the logic that extracts answers and renders prompts.

Each run stores this number in run.json, so that it behaves the same after Quorum is upgraded.

- Version 1 is assumed for a run that stores no number.
- Version 2 changed answer extraction.
- Version 3 changed prompt rendering.
- Version 4 stopped asking for an answer format in prompts that already ask for one.
- Version 5 stopped merging evaluation sets whose files have the same name. It also repairs more LaTeX commands
  that were typed with a single backslash in a JSON file, and turns `learner.skip` on by default.
- Version 6 lets ineligible answers, such as an empty list, stop another answer from becoming the pseudo-label. It
  also reads `<solution>` tags, class numbers and BFCL's ground truth, and tells invalid queries from missing ones.
- Version 7 adds a question's choices, passage and input to its prompt, and holds out one copy of a repeated question.
  It also recognizes the same reasoning markers everywhere, and gives reward functions TRL's messages.
- Version 8 reads whole amounts and answers around a `<reasoning>` block, and takes no number from a claim about it. It
  also keeps `voting.columns` out of prompts, and omits generated problems whose answer is wrong. Its tokenizers keep
  the prompt's text and Mistral's chat template.
"""
WHOLE_AMOUNT_VERSION = 8
"""Runs with an older `EXTRACTION_VERSION` keep their prompts, and their way to read, compare and grade answers."""
WHOLE_QUESTION_VERSION = 7
"""Runs with an older `EXTRACTION_VERSION` omit choices and passages from prompts, and hold out every copy of a prompt.

They also take an index or a class number in the ground truth literally.
"""
VISIBLE_STOP_VERSION = 5
"""In runs with exactly this `EXTRACTION_VERSION`, plug-in extractors always receive a closing stop string."""
INELIGIBLE_VERSION = 6
"""In runs with an older `EXTRACTION_VERSION`, a completion with an ineligible answer abstains as unparsed."""
SHARED_REASONING_VERSION = 7
"""Runs with an older `EXTRACTION_VERSION` keep their reasoning markers, grading and messages for reward functions."""
SKIPPING_VERSION = 5
"""Runs with an older `EXTRACTION_VERSION` keep `learner.skip` off, so that they replay and resume bit for bit."""
LATEX_REPAIR_VERSION = 5
"""Runs with at least this `EXTRACTION_VERSION` read `\\neq` in a JSON file as LaTeX, not as a newline and "eq"."""
DISTINCT_SOURCES_VERSION = 5
"""Runs with at least this `EXTRACTION_VERSION` score two evaluation files of the same name separately."""
RECORDED_OVERRIDES_VERSION = 4
"""Runs with at least this `EXTRACTION_VERSION` save their initial command-line overrides in run.json."""
SINGLE_FORMAT_VERSION = 4
"""Runs with at least this `EXTRACTION_VERSION` avoid asking for two answer formats in one prompt.

If a prompt already asks for a format, these runs omit the format instruction of `data.prompt_suffix`.
"""
_EXTRACTORS = frozenset(
    ("answer_tags", "boxed", "chain", "choice", "final_answer", "json_field", "last_number", "reasoning_gym")
)
_TEMPLATES = frozenset(("auto", "never"))
_EQUIVALENCES = frozenset(("exact", "math_verify", "numeric", "reasoning_gym"))


def with_legacy_names(config: RunConfig, readers: int, overrides: Sequence[str] = ()) -> RunConfig:
    """Return a configuration that selects the answer extraction and prompt rendering that an older run used.

    `readers` is the `EXTRACTION_VERSION` stored in the run's run.json. Components that have changed since that version
    get the suffix `_1`, so `boxed` becomes `boxed_1`. An extractor or equivalence check that the user sets in
    `overrides` keeps its name. An older run also keeps `learner.skip` off, unless the user sets it, and its
    ineligible answers simply abstain.
    """
    if readers < SKIPPING_VERSION and not config.learner.skip.model_fields_set:
        config = changed(config, {"learner.skip.enabled": False})
    if readers < INELIGIBLE_VERSION:
        config = changed(config, {"voting": config.voting.ignoring_ineligible()})
    if readers < SHARED_REASONING_VERSION:
        config = changed(config, {"voting": config.voting.before_version_7()})
    if readers == VISIBLE_STOP_VERSION and config.rollout.stop:
        config = changed(config, {"voting": config.voting.hiding_stop(None)})
    if readers < WHOLE_AMOUNT_VERSION:
        config = changed(config, {"voting": config.voting.before_version_8()})
    config = _with_legacy_inputs(config, readers)
    named = [text.partition("=")[0].strip() for text in overrides]
    kept = {field for field in ("voting.extractor", "voting.equivalence") if any(n.startswith(field) for n in named)}
    return _renamed(config, readers, lambda name, known: f"{name}_1" if name in known else name, kept)


def without_legacy_names(config: RunConfig, readers: int) -> RunConfig:
    """Remove the suffixes that `with_legacy_names` added, so that the extractor `boxed_1` becomes `boxed` again.

    A run stores its configuration without these suffixes. `readers` is the run's `EXTRACTION_VERSION`.
    """
    config = _with_legacy_inputs(config, EXTRACTION_VERSION)
    return _renamed(config, readers, lambda name, known: one if (one := name.removesuffix("_1")) in known else name)


def without_solution_tags(plugin: Plugin) -> Plugin:
    """Return an extractor's settings for a run before version 6, in which `auto` did not know `<solution>` tags."""
    if plugin.name == "auto":
        return Plugin(name="auto", options={"solution_tags": False} | plugin.options)
    if plugin.name.removesuffix("_1") == "chain" and "of" in plugin.options:
        members = [without_solution_tags(Plugin.model_validate(one)).model_dump() for one in plugin.options["of"]]
        return Plugin(name=plugin.name, options=plugin.options | {"of": members})
    return plugin


def _with_legacy_inputs(config: RunConfig, readers: int) -> RunConfig:
    def convert(source: DataSource) -> DataSource:
        source = source.with_legacy_reading(readers < WHOLE_QUESTION_VERSION)
        return source.before_version_8(readers < WHOLE_AMOUNT_VERSION).hiding(config.voting.columns)

    model = config.model.before_version_8(readers < WHOLE_AMOUNT_VERSION)
    return changed(config.with_sources(convert), {"model": model})


def _renamed(
    config: RunConfig, readers: int, rename: Callable[[str, frozenset[str]], str], kept: Collection[str] = ()
) -> RunConfig:
    def extractor(plugin: Plugin) -> Plugin:
        # A `chain` extractor holds other extractors, which are renamed too.
        options = plugin.options
        if plugin.name.removesuffix("_1") == "chain" and "of" in options:
            members = [extractor(Plugin.model_validate(member)).model_dump() for member in options["of"]]
            options = options | {"of": members}
        return plugin.model_copy(update={"name": rename(plugin.name, _EXTRACTORS), "options": options})

    def sources(given: Sequence[DataSource]) -> tuple[DataSource, ...]:
        named = [(one, one.extractor and rename(one.extractor, _EXTRACTORS)) for one in given]
        return tuple(one.model_copy(update={"extractor": name}) for one, name in named)

    values: dict[str, Any] = {}
    if readers < 2:
        values = {
            "voting.extractor": extractor(config.voting.extractor),
            "voting.equivalence.name": rename(config.voting.equivalence.name, _EQUIVALENCES),
            "data.train": sources(config.data.train),
            "evaluation.data": sources(config.evaluation.data),
        }
    if readers < 3:
        values["data.chat_template"] = rename(config.data.chat_template, _TEMPLATES)
    return changed(config, {name: one for name, one in values.items() if name.removesuffix(".name") not in kept})
