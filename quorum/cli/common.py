"""Argument types shared by several commands."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from quorum.orchestration.jobs.supervisor import config_argument

Run = Annotated[str, typer.Argument(metavar="RUN", help="Run directory, or the name of a run under runs/.")]
AnyRun = Annotated[
    str,
    typer.Argument(metavar="RUN", help="Run directory, the name of a run under runs/, or the name of a submitted run."),
]
Prompts = Annotated[
    str, typer.Argument(help="Prompts, as a CSV, JSONL or Parquet file, datasets directory or Hugging Face Hub name.")
]
Overrides = Annotated[
    list[str] | None,
    typer.Argument(help="Setting overrides as section.field=value, for example voting.extractor=last_number."),
]
Address = Annotated[
    str | None,
    typer.Option("--address", help="Address of the Ray cluster, as http://HEAD:8265. Defaults to RAY_ADDRESS."),
]
Model = Annotated[
    str | None, typer.Option("--model", metavar="NAME", help="Hub name or directory of the model to train.")
]
Gpus = Annotated[
    int | None,
    typer.Option(
        "--gpus", min=1, help="Number of GPUs to use (cluster.num_gpus). Defaults to all available ones, up to 8."
    ),
]
Data = Annotated[
    list[str] | None,
    typer.Option(
        "--data",
        metavar="FILE",
        help="Prompts as a CSV, JSONL or Parquet file, or a Hub name. Answers are optional. Unless evaluation.data "
        "is set, 10% of each file's prompts are held out, but at most 200. Repeat the option for several files.",
    ),
]


def split_arguments(config: str | None, overrides: Sequence[str] | None) -> tuple[str | None, list[str]]:
    """Return (CONFIG, overrides). CONFIG is optional, so the first positional argument may already be an override."""
    words = list(overrides or ())
    if config is not None and config_argument([config]) is None:
        return None, [config, *words]
    return config, words
