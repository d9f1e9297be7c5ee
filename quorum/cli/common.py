"""Argument types shared by several commands."""

from __future__ import annotations

from typing import Annotated

import typer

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
