"""The commands `quorum eval`, `quorum label` and `quorum probe`, which assess a model on a set of prompts."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ..errors import ConfigError
from ..utils.result_line import print_result_line
from ..utils.run_names import unique_name
from ..utils.terminal import print_escaped
from .common import Overrides, Prompts

MANY_UNANSWERED = 0.1
"""`quorum eval` warns that its scores are unreliable if at least this fraction of completions has no answer."""


def evaluate(
    model: Annotated[str, typer.Argument(help="Hugging Face model directory or Hub name, such as runs/my-run/model.")],
    data: Annotated[
        str,
        typer.Argument(
            help="Prompts with ground-truth answers, as a CSV, JSONL or Parquet file, datasets directory or Hugging "
            "Face Hub name."
        ),
    ],
    overrides: Overrides = None,
    n: Annotated[
        int | None,
        typer.Option(
            "--n",
            "--completions",
            min=1,
            help="Number of completions per prompt, which is the n in avg@n and maj@n.  [default: set by the preset]",
        ),
    ] = None,
    temperature: Annotated[
        list[float] | None,
        typer.Option(
            help="Sampling temperature, where 0 means greedy. Repeat the option for several temperatures.  [default: "
            "set by the preset]"
        ),
    ] = None,
    preset: Annotated[
        str,
        typer.Option(
            help="Preset or YAML file that supplies the prompt suffix, length limits, voting and sampler "
            "settings. By default, RUN/model gets the prompt format, stop strings and limit of its run."
        ),
    ] = "eval",
    out: Annotated[
        Path | None, typer.Option(help="Directory for the completions and scores.  [default: runs/eval-TIME]")
    ] = None,
) -> None:
    """Evaluate a model's accuracy on prompts with ground-truth answers.

    Reports mean accuracy (avg@n), majority-vote accuracy (maj@n) and unbiased pass@k with 95% intervals, for
    each data source and on average. Also compares the majority with greedy decoding and with one sample, and warns
    about prompts on which the majority is confidently wrong. Prompts without ground truth are not scored. Completions
    come from the same samplers as in training, with fixed seeds, and are saved as Parquet files next to the scores. The
    last line of output is RESULT followed by the scores as JSON.
    """
    temperatures = temperature or []
    if wrong := [value for value in temperatures if not 0 <= value <= 2]:
        raise ConfigError(f"--temperature must be between 0 (greedy) and 2, got {wrong[0]:g}.")
    from quorum.data.exported_format import has_training_template
    from quorum.orchestration.monitoring.audit.audit_scores import score_table
    from quorum.orchestration.monitoring.tool_metrics import describe_tool_use

    from ..offline.evaluate_model import evaluate as run_evaluation

    if has_training_template(model):
        print_escaped(
            "The model's chat template adds any prompt suffix and system prompt that all its training data had, "
            "unless this evaluation sets its own."
        )
    result = run_evaluation(
        model, data, temperatures=temperatures, num_completions=n, out=out, preset=preset, overrides=overrides or ()
    )
    print_escaped(f"Evaluated {result.data}")
    figures = {}
    for value, row in result.scores.items():
        print_escaped(f"temperature {value:g}" if value else "greedy")
        print_escaped(score_table(row))
        if tool_use := describe_tool_use(row):
            print_escaped(tool_use)
        if (unanswered := row.get("eval/abstain_share", 0.0)) >= MANY_UNANSWERED:
            print_escaped(
                f"{unanswered:.0%} of the completions have no extractable answer and count as wrong. If they were "
                "truncated, raise evaluation.max_completion_tokens."
            )
        if value in result.checks:
            print_escaped("\n".join(result.checks[value].lines()))
        extra = {"majority_check": result.checks[value].figures()} if value in result.checks else {}
        figures[f"temperature_{value:g}"] = row | extra
    print_escaped(f"Saved the completions and scores to {result.path}")
    print_result_line("eval", figures, seed=result.seed)


def label(
    model: Annotated[
        str, typer.Argument(help="Hugging Face model directory or Hub name of the model that labels the prompts.")
    ],
    data: Prompts,
    overrides: Overrides = None,
    n: Annotated[
        int, typer.Option("--n", "--completions", min=2, help="Number of completions that vote on each prompt.")
    ] = 32,
    temperature: Annotated[float, typer.Option(help="Sampling temperature, which must be greater than 0.")] = 1.0,
    preset: Annotated[
        str,
        typer.Option(
            help="Preset or YAML file that supplies the prompt suffix, length limits, voting and sampler settings."
        ),
    ] = "eval",
    out: Annotated[
        Path | None, typer.Option(help="Directory for the completions and the label table.  [default: runs/label-TIME]")
    ] = None,
) -> None:
    """Label each prompt by a majority vote over n completions, and write the labels to OUT/labels.parquet.

    The table's columns include prompt_id, label and agreement. If the data has ground-truth answers,
    OUT/audit/pass_rates.parquet records how many completions of each prompt were correct. That file is written after
    voting and does not affect the labels. `quorum data subset` can use either file to select easier or harder prompts.

    To train on the labels, set voting.labels.name=table voting.labels.options.path=OUT/labels.parquet. Each label
    follows its question, even if rows move. The last line of output is RESULT followed by a JSON summary.
    """
    if not 0 < temperature <= 2:
        raise ConfigError(
            f"--temperature must be greater than 0 and at most 2, got {temperature:g}. Voting needs sampling, because "
            "greedy completions would all be identical."
        )
    from ..offline.label_model import label as run_labelling

    where = out or Path("runs") / unique_name("label")
    result = run_labelling(
        model, data, num_completions=n, temperature=temperature, out=where, preset=preset, overrides=overrides or ()
    )
    print_escaped(f"Labeled {result.num_labels:,} of {result.num_prompts:,} prompts: {result.path}")
    if result.pass_rates is not None:
        print_escaped(f"Pass rates against the ground truth (not used for the labels): {result.pass_rates}")
    figures = {
        "num_prompts": result.num_prompts,
        "num_labels": result.num_labels,
        "agreement_mean": result.agreement_mean,
    }
    print_result_line("label", figures, seed=result.seed)


def probe(
    model: Annotated[str, typer.Argument(help="Hugging Face model directory or Hub name of the model to train.")],
    data: Prompts,
    overrides: Annotated[
        list[str] | None,
        typer.Argument(help="Setting overrides as section.field=value, for example learner.learning_rate=1e-6."),
    ] = None,
    preset: Annotated[
        str | None, typer.Option(help="Preset or YAML file that you plan to use for the full run, if any.")
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            "--steps",
            min=1,
            help="Number of training steps. The trial stops early if the policy collapses.  [default: 40, or 10 if "
            "Quorum chooses four updates per rollout, and at most the full run's]",
        ),
    ] = None,
    prompts: Annotated[int, typer.Option("--prompts", min=1, help="Number of prompts to evaluate on.")] = 100,
    out: Annotated[Path | None, typer.Option(help="Directory for the trial run.  [default: runs/probe-TIME]")] = None,
) -> None:
    """Run a short training trial with the settings of `quorum train`, and look for a gain or a collapse.

    Reports how strongly the model's answers agree, the estimated gain in accuracy, and whether the policy collapsed.
    The verdict is "promising", or "inconclusive" with reasons and fixes. No labels are needed. If some prompts have
    ground-truth answers, the report also compares the majority with greedy decoding and with one sample, and warns if
    the majority is confidently wrong. With at least 20 such prompts, the verdict also depends on that comparison. The
    last line of output is RESULT followed by a JSON summary.
    """
    from ..experiments.probe import run_trial

    where = out or Path("runs") / unique_name("probe")
    found = run_trial(
        model, data, num_steps=steps, num_prompts=prompts, out=where, preset=preset, overrides=overrides or ()
    )
    print_escaped(found.text())
    print_escaped(f"Saved the trial run to {where}")
    print_result_line("probe", found.figures())
