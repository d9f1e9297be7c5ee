"""The `quorum distill` command, which trains a model offline on the completions that a run has stored."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from quorum.orchestration.records.run_dir import resolve_run
from quorum.orchestration.records.step_ranges import parse_steps

from ..errors import ConfigError
from ..offline.distill import METHODS, DistillOptions, describe_skip_reason
from ..offline.distill import distill as run_distill
from ..utils.result_line import print_result_line
from ..utils.terminal import print_escaped, print_status
from .common import Run

_Out = Annotated[Path, typer.Option(help="Directory to create for the trained Hugging Face model.")]
_Model = Annotated[
    str | None,
    typer.Option(
        help="Initial model, which dpo and scpo also use as the reference model.  [default: the run's base model]"
    ),
]
_MaxTokens = Annotated[
    int | None,
    typer.Option(
        min=1, help="Stop after the update that reaches this many tokens. Use it to compare methods at equal compute."
    ),
]
_NllWeight = Annotated[
    float,
    typer.Option(min=0.0, help="Weight of the chosen completion's negative log-likelihood in the loss (dpo and scpo)."),
]
_MinVotes = Annotated[
    int | None,
    typer.Option(
        min=0,
        help="Use a group only if its chosen answer has more than this many votes (dpo and scpo).  [default: 2]",
    ),
]
_Steps = Annotated[
    str | None,
    typer.Option(metavar="A..B", help="Use only the groups of steps A+1 to B.  [default: all completed steps]"),
]


def distill(
    run: Run,
    method: Annotated[str, typer.Option(help="Training method: sft, dpo or scpo.")],
    out: _Out,
    model: _Model = None,
    epochs: Annotated[float, typer.Option(min=0.0, help="Number of passes over the training examples.")] = 1.0,
    max_tokens: _MaxTokens = None,
    learning_rate: Annotated[float, typer.Option(min=0.0, help="Learning rate, which stays constant.")] = 1e-6,
    batch_size: Annotated[
        int, typer.Option(min=1, help="Number of completions (sft) or pairs (dpo and scpo) per update.")
    ] = 64,
    micro_batch_size: Annotated[int, typer.Option(min=1, help="Number of completions or pairs per forward pass.")] = 8,
    beta: Annotated[
        float,
        typer.Option(
            min=0.0, help="DPO beta. Larger values keep the model closer to the reference model (dpo and scpo)."
        ),
    ] = 0.1,
    nll_weight: _NllWeight = 1.0,
    min_votes: _MinVotes = None,
    steps: _Steps = None,
    seed: Annotated[int, typer.Option(min=0, help="Random seed for choosing pairs and shuffling the examples.")] = 0,
) -> None:
    """Train a model offline on a run's stored completions and votes, as a baseline for self-training.

    \b
    sft    Supervised training on every completion that matches its group's pseudo-label.
    dpo    Prefer a completion with the pseudo-label over one with the least common answer (arXiv 2305.18290).
    scpo   Self-Consistency Preference Optimization (arXiv 2411.04109): like dpo, but each pair is weighted by
           (votes for the chosen answer - votes for the rejected answer) / group size.

    dpo and scpo build one preference pair per group. A group yields no pair if all its answers agree or if it has no
    pseudo-label.

    No method uses truncated completions or completions without an answer. All methods train on the token IDs exactly as
    they were sampled, and on the labels that the run used. If those were ground-truth labels, the command says so.

    Training runs in one process and requires TRL (pip install '.[distill]'). It uses at most one GPU, which needs 16
    bytes of memory per parameter. The reference model of dpo and scpo needs 2 more bytes per parameter.

    \b
    Examples:
      quorum distill runs/base-groups --method sft --out runs/sft --learning-rate 1e-5
      quorum distill runs/base-groups --method dpo --out runs/dpo --model runs/sft
      quorum distill runs/my-run --method scpo --out runs/scpo --max-tokens 20000000
      quorum eval runs/scpo test.jsonl

    The weights are saved in OUT. OUT/distill.json records the numbers of examples, tokens and updates, the training
    time, and why groups were skipped. The last line of output is RESULT followed by a JSON summary.
    """
    _distill(
        run,
        out,
        method=method,
        model=model,
        learning_rate=learning_rate,
        batch_size=batch_size,
        micro_batch_size=min(micro_batch_size, batch_size),
        epochs=epochs,
        max_tokens=max_tokens,
        beta=beta,
        nll_weight=nll_weight,
        min_votes=min_votes,
        steps=None if steps is None else parse_steps(steps),
        seed=seed,
    )


def _distill(run: str, out: Path, **given: Any) -> None:
    if given["method"] not in METHODS:
        raise ConfigError(f"Unknown --method {given['method']}. Choose one of: {', '.join(METHODS)}.")
    options = DistillOptions(**given)
    made = run_distill(resolve_run(run), out, options, say=print_status)
    for reason, count in sorted(made.left_out.items()):
        print_escaped(f"Skipped {count:,} of {made.num_groups:,} groups: {describe_skip_reason(reason)}")
    for provenance, count in sorted(made.provenances.items()):
        if provenance != "majority":
            print_escaped(
                f"{count:,} groups have a label that did not come from their own majority vote. Label source: "
                f"{provenance}"
            )
    print_escaped(
        f"{made.method}: {made.num_examples:,} {'completions' if made.method == 'sft' else 'pairs'}, "
        f"{made.num_updates:,} updates, {made.num_tokens:,} tokens; "
        f"loss went from {made.first_loss:.4g} to {made.last_loss:.4g}"
    )
    print_escaped(f"Saved the model to {made.path}")
    shown = ("method", "num_groups", "num_examples", "mean_weight", "num_updates", "num_tokens")
    figures = {name: getattr(made, name) for name in (*shown, "first_loss", "last_loss", "seconds")}
    print_result_line("distill", figures, seed=options.seed)
