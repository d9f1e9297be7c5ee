"""Turns the records that earlier releases stored into today's form.

Only this module and `orchestration/records/earlier_settings.py` know earlier formats.

Every function is pure, and leaves a record of today's form as it is. Readers call them in memory, so a read-only run
opens. Only a resume writes the results.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from .text.questions import VARIANT_DIGITS
from .utils.trees import flattened

if TYPE_CHECKING:
    import pyarrow as pa

RULES = 13
"""The version of the rules by which prompts are rendered, answers are read and evaluations are graded.

Raise it with every change that alters one of these results. It selects no code. A run stores it as `readers` in
run.json, and a resume under another version starts a new stretch of the run.
"""

Record = Mapping[str, Any]

# ---- Settings: config.yaml, stored overrides and the settings of published experiments

_ADDED_TO_SOURCES: dict[str, Any] = {
    "share": None,
    "part": "all",
    "columns.tools": None,
    "prompt_template": None,
    "system_prompt": None,
    "prompt_suffix": None,
    "continue_final_message": False,
}
ADDED_SETTINGS: dict[str, Any] = {
    "run.num_epochs": None,
    "run.max_hours": None,
    "run.copy_to": "",
    "checkpoint.every_minutes": 0.0,
    "checkpoint.max_models_gb": 0.0,
    "run.baseline_dir": "",
    "run.safe_mode": "auto",
    **{f"data.train.*.{name}": value for name, value in _ADDED_TO_SOURCES.items()},
    "data.chat_template_kwargs": {},
    "data.system_prompt": "",
    "rollout.adaptive": None,
    "rollout.top_k": 0,
    "rollout.min_p": 0.0,
    "rollout.tools": [],
    "rollout.tool_calls.format": "auto",
    "rollout.tool_calls.result_tag": "result",
    "rollout.tool_calls.max_turns": 4,
    "rollout.tool_calls.timeout_seconds": 30.0,
    "rollout.tool_calls.max_concurrent": 64,
    "rollout.tool_calls.max_output_characters": 2000,
    "voting.keep_stop_string": False,
    "voting.rewards": [],
    "voting.verifier": None,
    "voting.columns": [],
    "voting.service.reward_workers": 8,
    "voting.service.reward_seconds": 60.0,
    "voting.service.reward_retries": 0,
    "voting.alarms.doubtful": 0.3,
    "learner.skip.enabled": False,
    "learner.skip.sample_share": 0.125,
    "learner.skip.min_sample": 64,
    "learner.skip.waive_regularizers": False,
    "learner.skip.zero_gradient": False,
    "learner.max_update_kl": None,
    "learner.max_kl_sample_tokens": None,
    "learner.dither": False,
    "learner.replay_routing": False,
    "learner.fused_kernels": True,
    "learner.flash_attention_4": False,
    "learner.deepspeed": {},
    **{f"evaluation.data.*.{name}": value for name, value in _ADDED_TO_SOURCES.items()},
    "evaluation.doubling_from": 0,
    "evaluation.max_prompts": 0,
    "evaluation.skip_prompts": 0,
    "evaluation.max_completion_tokens": None,
    "evaluation.top_k": 0,
    "evaluation.min_p": 0.0,
    "evaluation.greedy": "first_and_last",
    "checkpoint.export": "last",
    "cluster.num_gpus": None,
    "cluster.sampler_labels": {},
    "cluster.learner_labels": {},
    "cluster.voter_labels": {},
    "report.prometheus_in_jobs": True,
    "report.profile_steps": [],
    "report.tracked_prompts": 0,
}
"""The value of each setting for a run whose config.yaml lacks it. `*` stands for every item of a list.

A config.yaml holds every setting that its release knew, including null and `auto`. A changed default therefore needs no
entry, but a new setting does. Never change an entry. A plug-in's options are stored only if they were set, so a changed
default of an option needs a step in `corrected_settings`.
"""

CHANGED_DEFAULTS = (
    "rollout.max_completion_tokens",
    "voting.equivalence",
    "learner.learning_rate",
    "learner.max_update_kl",
    "learner.dither",
    "learner.skip.zero_gradient",
)
"""The settings that affect results and had another default in an earlier release.

A file that leaves them unset still describes the runs of an experiment that it has started.
"""

REMOVED_SETTINGS = frozenset({"rollout.speculate", "run.auto", "voting.ineligible"})
"""The settings that are dropped from stored records."""
REMOVED_PRESETS = ("auto", "stable")
"""The presets that up to 0.9 held only a `run.dir`."""
_REMOVED_OPTIONS = {"strict": "auto", "solution_tags": "auto", "skip_reasoning": "text", "parser": "tool_call"}
"""The options that are dropped from stored settings, each with the extractor that had it."""
_EXTRACTOR_OPTION = re.compile(r"(voting\.extractor(?:\.options\.of\.\d+)*)\.options\.(\w+)")

_EXTRACTORS = ("answer_tags", "boxed", "chain", "choice", "final_answer", "json_field", "last_number", "reasoning_gym")
_EQUIVALENCES = ("exact", "math_verify", "numeric", "reasoning_gym")
_REPLACED_VALUES = {
    r"voting\.extractor(\.options\.of\.\d+)*(\.name)?": {f"{name}_1": name for name in _EXTRACTORS},
    r"(data\.train|evaluation\.data)\.\d+\.extractor": {f"{name}_1": name for name in _EXTRACTORS},
    r"voting\.equivalence(\.name)?": {f"{name}_1": name for name in _EQUIVALENCES},
    r"data\.chat_template": {"auto_1": "auto", "never_1": "never"},
}
"""Maps a pattern of dotted names to the removed values of these settings, each with its replacement."""


_UNHASHED: dict[str, Any] = {
    "run.num_epochs": None,
    "run.max_hours": None,
    "report.tracked_prompts": 0,
    "run.baseline_dir": "",
    "voting.keep_stop_string": False,
    "voting.columns": [],
    "voting.rewards": [],
    "voting.verifier": None,
    "rollout.adaptive": None,
    "rollout.tools": [],
    "rollout.tool_calls.format": "auto",
    "rollout.tool_calls.result_tag": "result",
    "rollout.tool_calls.max_turns": 4,
    "rollout.tool_calls.timeout_seconds": 30,
    "rollout.tool_calls.max_concurrent": 64,
    "rollout.tool_calls.max_output_characters": 2000,
    "learner.fused_kernels": True,
    "learner.max_kl_sample_tokens": None,
    "learner.flash_attention_4": False,
    "rollout.top_k": 0,
    "rollout.min_p": 0,
    "evaluation.doubling_from": 0,
    "evaluation.max_prompts": 0,
    "evaluation.skip_prompts": 0,
    "evaluation.top_k": 0,
    "evaluation.min_p": 0,
    "evaluation.max_completion_tokens": None,
    "learner.skip.waive_regularizers": False,
    "learner.skip.zero_gradient": False,
    "learner.max_update_kl": None,
    "learner.dither": False,
    "learner.replay_routing": False,
    "report.profile_steps": [],
    "report.prometheus_in_jobs": True,
    "SOURCE.part": "all",
    "SOURCE.prompt_template": None,
    "SOURCE.system_prompt": None,
    "SOURCE.prompt_suffix": None,
    "SOURCE.continue_final_message": False,
    "SOURCE.columns.tools": None,
}
_SOURCE = re.compile(r"^(?:data\.train|evaluation\.data)\.\d+")


def is_hashed(name: str, value: Any) -> bool:
    """Return whether a setting enters the hashes and the published settings of a run.

    A setting that was added after the first release stays out while it has its first default, so stored hashes hold.
    """
    return (_SOURCE.sub("SOURCE", name), value) not in _UNHASHED.items()


def is_hashed_if_changed(name: str) -> bool:
    """Return whether published settings lack the setting `name` exactly if it had its first default."""
    return _SOURCE.sub("SOURCE", name) in _UNHASHED


def corrected_settings(settings: Record, info: Record) -> dict[str, Any]:
    """Return a run's nested settings with today's names and meanings. `info` is its run.json."""
    config = migrated_settings(settings)
    match info.get("readers"), config:
        case 5, {"run": {"plugins": [_, *_]}, "voting": dict() as voting}:
            voting["keep_stop_string"] = True  # Only this release passed stop strings to plug-in extractors.
    match config:
        case {"evaluation": {"every_steps": steps} as evaluation} if steps and info.get("readers", 1) <= 10:
            evaluation["doubling_from"] = 0  # Up to 0.9, even intervals replaced the doubling ones.
    return config


def with_added_settings(settings: Record) -> dict[str, Any]:
    """Return a run's nested settings together with those that its release did not know."""
    config = deepcopy(dict(settings))
    for name, value in ADDED_SETTINGS.items():
        _add_missing(config, name.split("."), value)
    return config


def migrated_settings(settings: Record) -> dict[str, Any]:
    """Drop removed settings and replace removed values. The keys may be nested or dotted. No setting is added.

    Example:
        >>> migrated_settings({"rollout.speculate": True, "voting": {"extractor": "boxed_1"}})
        {'voting': {'extractor': 'boxed'}}
    """
    return _migrated_section(settings, "", dict(flattened(settings)))


def migrated_source(config: Any) -> Any:
    """Return a resume's `config` without a removed preset. A run with functions resumes through its own script."""
    if isinstance(config, Mapping) and config.get("extends") in REMOVED_PRESETS:
        return {name: value for name, value in config.items() if name != "extends"}
    return None if config in REMOVED_PRESETS else config


def migrated_arguments(words: Sequence[str]) -> Sequence[str]:
    """Return a stored job's arguments of `quorum train` without a removed preset. They include its own `run.dir`."""
    return words[1:] if words and words[0] in REMOVED_PRESETS else words


def _migrated_section(settings: Record, prefix: str, stored: Record) -> dict[str, Any]:
    """Migrate the settings under `prefix`. `stored` holds all settings of the record by dotted name."""
    kept = [key for key in settings if not _is_removed(f"{prefix}{key}", stored)]
    return {key: _migrated_value(f"{prefix}{key}", settings[key], stored) for key in kept}


def _is_removed(name: str, stored: Record) -> bool:
    """Return whether a setting or a built-in extractor's option has been removed. Plug-ins keep their options."""
    if (found := _EXTRACTOR_OPTION.fullmatch(name)) is None:
        return name in REMOVED_SETTINGS
    place, option = found.groups()
    extractor = stored.get(f"{place}.name", stored.get(place))
    return option in _REMOVED_OPTIONS and extractor in (None, _REMOVED_OPTIONS[option])


def _migrated_value(name: str, value: Any, stored: Record) -> Any:
    if isinstance(value, Mapping):
        return _migrated_section(value, f"{name}.", stored)
    if isinstance(value, list):
        return [_migrated_value(f"{name}.{index}", item, stored) for index, item in enumerate(value)]
    for pattern, replacements in _REPLACED_VALUES.items():
        if isinstance(value, str) and value in replacements and re.fullmatch(pattern, name):
            return replacements[value]
    return value


def _add_missing(node: Any, keys: Sequence[str], value: Any) -> None:
    """Set the value at the path `keys` in place, unless there is one. A section that is null stays null."""
    key, *rest = keys
    if key == "*":
        for item in node if isinstance(node, list) else ():
            _add_missing(item, rest, value)
    elif isinstance(node, dict) and not rest:
        node.setdefault(key, deepcopy(value))
    elif isinstance(node, dict) and (key in node or "*" not in rest):
        _add_missing(node.setdefault(key, {}), rest, value)


# ---- Other files of a run

_KINDS_BY_REASON = {
    "this upper limit fits, and the pilot may lower it": "provisional",
    "the run failed with tensor parallelism": "fallback",
    "a worker failed": "fallback",
    "the learner ran out of memory": "fallback",
    "recomputing every layer saves memory": "fallback",
}


def migrated_choice(row: Record) -> dict[str, Any]:
    """Return a row of choices.jsonl with `kind`, which follows from the first words of the reason up to 0.7."""
    implied = (kind for words, kind in _KINDS_BY_REASON.items() if row["reason"].startswith(words))
    return {"kind": next(implied, "planned"), **row}


def migrated_info(info: Record) -> dict[str, Any]:
    """Return a run.json without the fields that the log of settings has replaced after 0.10."""
    return {name: value for name, value in info.items() if name not in ("overrides", "steered")}


def had_settings_log(info: Record) -> bool:
    """Return whether the release that wrote a run.json also wrote settings.jsonl."""
    return bool(info.get("readers", 1) >= 13 and "overrides" not in info)


def migrated_final_step(info: Record, latest_checkpoint: str) -> int | None:
    """Return `final_step` of a run.json. Up to 0.10, only the checkpoint's name shows where a restarted run ended."""
    if "final_step" in info:
        return None if info["final_step"] is None else int(info["final_step"])
    number = latest_checkpoint.removeprefix("step-")
    may_have_lost_steps = info.get("state") == "done" and (info.get("restarts") or info.get("reached_hours"))
    return int(number) if may_have_lost_steps and number.isdecimal() else None


def migrated_tracker(entry: Record) -> dict[str, Any]:
    """Return an entry of sinks.json with `kept` and `sent`. The first format held only the tracker's own fields."""
    return {"sent": None, **entry} if isinstance(entry.get("kept"), dict) else {"kept": dict(entry), "sent": None}


def migrated_label_entry(entry: str | Sequence[Any]) -> list[Any]:
    """Return an entry of a checkpoint's labels.json as [label, flips, agreements, votes, first answers, streaks]."""
    fields = [entry] if isinstance(entry, str) else list(entry)
    empty: list[Any] = [None, "", [], {}, [], []]
    return fields + empty[len(fields) :]


def holds_base_weights(manifest: Record) -> bool:
    """Return whether a LoRA checkpoint stores the base weights instead of their hash, as those up to 0.3 do."""
    return manifest.get("base_weights_hash") is None


def migrated_groups(rows: Any, fields: Iterable[pa.Field]) -> Any:
    """Add each missing field to a table or batch from a group file or the write-ahead log, as a column of nulls."""
    import pyarrow as pa

    for field in fields:
        if field.name not in rows.schema.names:
            rows = rows.append_column(field.name, pa.nulls(len(rows), field.type))
    return rows


def is_earlier_question_hash(question_hash: str) -> bool:
    """Return whether a hash in a label table is from 0.9, which counted the system turn, the case and the spacing."""
    return len(question_hash) == 16


def ignores_case(question_hash: str) -> bool:
    """Return whether a stored hash is from 0.10, which gave a question's variants one hash."""
    return len(question_hash) == VARIANT_DIGITS


def lists_question(stored: Container[str | None], question_hash: str) -> bool:
    """Return whether stored hashes include a question. A hash from 0.10 stands for all variants of its question."""
    return question_hash in stored or question_hash[:VARIANT_DIGITS] in stored


def migrated_split(record: Record) -> dict[str, Any]:
    """Return the contents of a split.json. Up to 0.10, the variants of a held-out question were not trained on."""
    held_out = [{"excludes_variants": True, **entry} for entry in record["held_out"]]
    return {**record, "held_out": held_out}


def evaluates_training_rows(settings: Record) -> bool:
    """Return whether the settings of a run up to 0.10, which stored no count of trained prompts, name such rows."""

    def is_trained(evaluated: Record, trained: Record) -> bool:
        is_same = all(evaluated[name] == trained[name] for name in ("path", "split", "seed", "task_options", "size"))
        return is_same and trained["part"] in ("all", evaluated["part"])

    return any(is_trained(one, other) for one in settings["evaluation"]["data"] for other in settings["data"]["train"])


def earlier_question_hash(turns: Iterable[tuple[str, str]]) -> str:
    """Return the hash under which a label table of 0.9 lists a prompt without tools. A turn is (role, text)."""
    stripped = [(role, text.strip()) for role, text in turns]
    return hashlib.blake2b(ascii((stripped, ())).encode(), digest_size=8).hexdigest()


def earlier_sample_rank(prompt_text: str) -> str:
    """Return the key by which releases up to 0.9 sorted the held-out prompts for `evaluation.max_prompts`."""
    return hashlib.blake2b(ascii(prompt_text.casefold().split()).encode(), digest_size=8).hexdigest()


def variant_sample_rank(question_hash: str) -> str:
    """Return the key by which release 0.10 sorted the held-out prompts. A question's variants counted as copies."""
    return question_hash[:VARIANT_DIGITS]


_NEWER_COLUMNS = (
    *("similarities", "ineligible", "jury_ineligible"),
    *("weights", "entropies", "self_certainties", "jury", "jury_provenance", "num_undecided_pairs"),
    *("label_cluster", "is_paid", "num_unjudged", "weight", "penalty", "terms"),
)


def was_stored(rows: pa.Table, column: str) -> bool:
    """Return whether a column of votes comes from the group file, and not from `migrated_groups`."""
    return column not in _NEWER_COLUMNS or bool(rows[column].null_count < len(rows))


# ---- Metrics and evaluations

HEALTH = "eval/health"
BASELINE_METRICS = (HEALTH, "eval/health_noise", "eval/supported_share", "eval/supported_noise")
"""The metrics that compare answers with the run's first evaluation, and are invalid if that evaluation was greedy."""
_HEALTH_COMPLETIONS = "eval/health_completions"


def has_greedy_baseline(rows: Iterable[Record]) -> bool:
    """Return whether a run's first accuracy estimate came from a greedy evaluation. `rows` are its metrics, in order.

    The estimate needs several sampled answers per prompt. With greedy answers, every changed answer counted as wrong,
    even a corrected one. Such a first estimate is exactly 1 with a noise of 0, and lacks `eval/health_completions`.
    """
    first = next((row for row in rows if row.get(HEALTH) is not None), {})
    return _HEALTH_COMPLETIONS not in first and first.get(HEALTH) == 1 and first.get("eval/health_noise") == 0


def migrated_metrics(rows: Iterable[Record]) -> Iterator[dict[str, Any]]:
    """Yield a run's metric rows without the estimates that rest on a greedy baseline. `rows` must be in log order."""
    is_greedy = None
    for row in rows:
        if is_greedy is None and row.get(HEALTH) is not None:
            is_greedy = has_greedy_baseline([row])
        omitted = BASELINE_METRICS if is_greedy and _HEALTH_COMPLETIONS not in row else ()
        yield {name: value for name, value in row.items() if name not in omitted}


def with_supported_noise(row: dict[str, float]) -> dict[str, float]:
    """Add the standard error of `eval/supported_share` to a metric row that has the share and the number of prompts."""
    from quorum.stats import fraction_standard_error

    share = row.get("eval/supported_share")
    count = int(row.get("eval/num_prompts", 0))
    if share is None or not count:
        return row
    return {"eval/supported_noise": fraction_standard_error(round(share * count), count)} | row


def migrated_baseline(row: Record, *, is_greedy: bool) -> dict[str, Any]:
    """Return the baseline's row of probe.jsonl with all fields. `is_greedy` says that the run evaluated greedily."""
    return {"is_sampled": not is_greedy, "given": row["answers"], "share": 1.0, **row}


def migrated_prompt_score(row: Record, *, is_greedy: bool) -> Record:
    """Return a row of audit/prompts.jsonl, with `majority_accuracy`. A greedy evaluation's has `greedy_correct`."""
    row = {"majority_accuracy": float(row["is_correct"]), **row}
    return {"greedy_correct": row["is_correct"], **row} if is_greedy else row


def counts_ties_as_wrong(row: Record) -> bool:
    """Return whether a row of audit/prompts.jsonl is from a release whose maj@n gave no credit for a tied vote."""
    return "majority_accuracy" not in row


def migrated_interval(stored: Sequence[float], num_prompts: int) -> Sequence[float]:
    """Return an accuracy as (value, low, high). A stored bootstrap interval has no width if all prompts score alike."""
    from quorum.stats import mean_interval

    value, low, high = stored
    return stored if high - low > 1e-9 else mean_interval([value] * num_prompts, [""] * num_prompts)


# ---- Experiments, benchmarks, reviews, approvals, exported models and prepared sets

_FIXED_SUFFIXES = re.compile(r'\{%- set added = (".*") if asked\.form else (".*") -%\}')


def migrated_experiment_run(note: Record) -> dict[str, Any]:
    """Return the metadata of one run in a published experiment, with all fields and today's settings."""
    added: dict[str, Any] = {"prompt_sources": {}, "caveat": "", "run_id": "", "parent_id": ""}
    added |= {"last_greedy_scores": {}, "counts_ties_as_wrong": True, "questions": {}, "extractors": None}
    return {**added, **note, "settings": migrated_settings(note["settings"])}


def migrated_curves(series: Record, *, is_greedy: bool) -> Record:
    """Return a run's curves by metric, with `eval/greedy_accuracy` if the run was evaluated at temperature 0."""
    accuracy = series.get("eval/average_accuracy")
    return {**series, "eval/greedy_accuracy": accuracy} if is_greedy and accuracy is not None else series


def migrated_workload(options: Record) -> Record:
    """Return the options of a stored benchmark result without a removed preset."""
    return {**options, "config": None} if options.get("config") in REMOVED_PRESETS else options


def completions_per_step(figures: Record) -> float:
    """Estimate the batch of a `quorum bench run` result, which was not stored up to 0.7. Return 0 if it is unknown."""
    counts = []
    for point in figures.get("points", ()):
        if mean_length := point.get("completion_tokens_mean"):
            step_tokens = point["tokens_per_second"] * point["step_seconds"]
            counts.append(step_tokens / mean_length)
    return sum(counts) / len(counts) if counts else 0.0


def review_key_fields(source: Record) -> dict[str, Any]:
    """Return the settings of a data source as they enter the file names of a review's stored answers."""
    unnamed = {"part": "all", "prompt_template": None}
    return {name: value for name, value in source.items() if (name, value) not in unnamed.items()}


def is_approved_by_name(held: Collection[str], name_key: str, pinned_key: str) -> bool:
    """Return whether the approvals `held` cover a saved function by its name, as opposed to its content.

    Such an approval holds until its first use. That use approves the content, and stores `pinned_key`.
    """
    return name_key in held and pinned_key not in held


def fixed_suffixes(chat_template: str) -> list[str]:
    """Return the prompt suffixes that the chat template of a model exported by 0.3 always adds."""
    return [str(json.loads(text)) for pair in _FIXED_SUFFIXES.findall(chat_template) for text in reversed(pair)]


def has_wrong_family_answers(manifest_text: str) -> bool:
    """Return whether a prepared set holds Reasoning Gym's family problems, including those with wrong answers."""
    return "family_relationships" in manifest_text and "num_wrong_answers" not in manifest_text
