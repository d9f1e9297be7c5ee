"""`quorum plan`: memory, balance and cost of a run before any GPU is taken."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorum.errors import ConfigError
from quorum.terminal import tell

if TYPE_CHECKING:
    from quorum.configs.schema import RunConfig
    from quorum.orchestration.planning.estimate import Estimate, Rates
    from quorum.orchestration.planning.remedies import Hardware


def plan(
    config: Annotated[str | None, typer.Argument(help="Preset name or YAML file. Left out with --check.")] = None,
    overrides: Annotated[list[str] | None, typer.Argument(help="section.field=value")] = None,
    gpus: Annotated[int | None, typer.Option("--gpus", min=1, help="GPUs in all; 8 if left out.")] = None,
    gpu_memory: Annotated[
        float | None, typer.Option("--gpu-memory", min=1, help="GB (10^9 bytes) of each; default: the named device's.")
    ] = None,
    gpus_per_node: Annotated[
        int | None, typer.Option("--gpus-per-node", min=1, help="GPUs that a sampler can span; 8 if left out.")
    ] = None,
    device_name: Annotated[
        str | None, typer.Option("--device-name", help="h100 (if left out), h200 or a100: for estimated rates.")
    ] = None,
    rates: Annotated[
        str | None,
        typer.Option("--rates", metavar="FILE|RUN", help="Measured rates: a JSON file, or a run whose metrics to use."),
    ] = None,
    mean_tokens: Annotated[
        float | None, typer.Option("--mean-tokens", min=1, help="Expected mean length of a completion.")
    ] = None,
    price: Annotated[float | None, typer.Option("--price", min=0, help="Of a GPU-hour, in any currency.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object instead of the table.")] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Measure small learner ranks on this machine beside their prediction.")
    ] = False,
    scale_study: Annotated[
        bool, typer.Option("--scale-study", help="Project runs of 1.5B to 72B on up to 1,000 GPUs.")
    ] = False,
    fit: Annotated[
        Path | None, typer.Option("--fit", help="--scale-study: output of `quorum bench scale` to fit the driver to.")
    ] = None,
    seed: Annotated[int | None, typer.Option(min=0, help="--check: of the tokens; 0 if left out.")] = None,
) -> None:
    """Say what a run takes and how long a step will be, from its configuration and the model's config.json.

    No weights are loaded and nothing is started, except with --check. Rates that are not given are estimates.
    """
    given = _given(locals())
    _refuse_strangers(given)
    if check:
        from quorum.benchmarks.memory import run_check

        tell(run_check(seed or 0))
        return
    if scale_study:
        from quorum.orchestration.planning.scale_study import MEASURED, fit_of_file, study

        tell(study(fit_of_file(fit) if fit else MEASURED))
        return
    if config is None:
        raise ConfigError("nothing to plan: name a preset or a YAML file, or give --check or --scale-study")
    from quorum.orchestration.planning.estimate import as_json as json_of
    from quorum.orchestration.planning.estimate import render
    from quorum.orchestration.planning.registries import load_run_config
    from quorum.orchestration.planning.remedies import Hardware
    from quorum.orchestration.planning.shape import find_device

    loaded = load_run_config(config, overrides or [])
    if loaded.cluster.device == "cpu":
        if wrong := sorted(given - {"CONFIG", "overrides"}):
            raise ConfigError(f"cluster.device is cpu, and {', '.join(wrong)} plan GPUs: leave one of the two out")
        _print_machine(config, overrides or [])
        return
    device = find_device(device_name or "h100")
    hardware = Hardware(
        gpus=gpus or 8,
        gpu_bytes=1e9 * (gpu_memory or device.memory_gb),
        gpus_per_node=gpus_per_node or 8,
        device=device,
        price=price,
    )
    made = _estimate(loaded, hardware, rates, mean_tokens)
    tell(json.dumps(json_of(made), indent=2) if as_json else render(made))


def _estimate(config: RunConfig, hardware: Hardware, rates: str | None, mean_tokens: float | None) -> Estimate:
    from quorum.orchestration.planning.estimate import Planner, make_estimate
    from quorum.orchestration.planning.left_open import laid_out
    from quorum.orchestration.planning.shape import read_shape

    if config.rollout.fleet:
        raise ConfigError(
            "quorum plan counts samplers of one kind, rollout.fleet has several: plan with rollout.fleet=[] and the "
            "rollout.tensor_parallel_size of each, or count the fleet's workers with `quorum train --dry-run`"
        )
    planner = Planner(read_shape(config.model), hardware, _load_rates(rates) if rates else None, mean_tokens)
    return make_estimate(laid_out(config, hardware.gpus), planner)


def _load_rates(source: str) -> Rates:
    """Read measured rates from a result of `quorum bench run`, a JSON file of rates, or a run's metrics."""
    from pydantic import ValidationError

    from quorum.benchmarks.run_summary import read_stored_rates
    from quorum.orchestration.planning.estimate import Rates, read_rates

    if (stored := read_stored_rates(Path(source))) is None:
        return read_rates(source)
    try:
        return Rates.model_validate({**stored, "source": f"measured by `quorum bench run` ({source})"})
    except ValidationError as error:
        raise ConfigError(f"--rates {source} has invalid rates: {stored}. Run the benchmark again.") from error


def _print_machine(config: str, overrides: Sequence[str]) -> None:
    """Of a run on CPUs: memory and disk of this machine."""
    from quorum.orchestration.driver.checks import plan_lines, preflight
    from quorum.orchestration.driver.resume import config_of_run

    resolved, _ = config_of_run(config, overrides, None)
    for line in plan_lines(resolved, preflight(resolved, new_run=False)):
        tell(line)


def _given(values: Mapping[str, object]) -> Set[str]:
    """Of `plan`'s parameters those that have a value, as they are spelled."""
    spelled = {"config": "CONFIG", "overrides": "overrides", "as_json": "--json"}
    given = (name for name, value in values.items() if value is not None and value is not False and value != [])
    return {spelled.get(name, f"--{name.replace('_', '-')}") for name in given}


def _refuse_strangers(given: Set[str]) -> None:
    """Options that the chosen mode has no use for."""
    for mode, own in (("--check", "--seed"), ("--scale-study", "--fit")):
        if mode in given and (wrong := given - {mode, own}):
            raise ConfigError(f"`quorum plan {mode}` does not take {', '.join(sorted(wrong))}; it takes {own}")
        if own in given and mode not in given:
            raise ConfigError(f"{own}: only with `quorum plan {mode}`")
