"""`quorum plan`: estimate the memory, GPU split and cost of a run before it starts."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ..errors import ConfigError
from ..utils.terminal import print_escaped, print_status
from .common import Data, Model, split_arguments

if TYPE_CHECKING:
    from quorum.configs.choices import Choice
    from quorum.configs.schema import RunConfig
    from quorum.orchestration.planning.estimate import Estimate, Rates
    from quorum.orchestration.planning.fit_suggestions import Hardware

RatesSource = Annotated[
    str | None,
    typer.Option(
        "--rates",
        metavar="FILE|RUN",
        help="Use measured speeds instead of estimates. Pass the output of `quorum bench run --json`, a JSON "
        "file of rates, or a run.",
    ),
]
GpuMemory = Annotated[
    float | None,
    typer.Option(
        "--gpu-memory", min=1, help="Memory per GPU in GB (10^9 bytes). The default depends on --device-name."
    ),
]
ScaleResult = Annotated[
    Path | None,
    typer.Option(
        "--fit", help="With --scale-study: estimate the driver's overhead from this output of `quorum bench scale`."
    ),
]
HostMemory = Annotated[
    float | None,
    typer.Option("--host-memory", min=1, help="Host memory per node in GB (10^9 bytes). Not checked by default."),
]
Network = Annotated[
    float | None,
    typer.Option("--network", min=0.1, help="Network bandwidth per node in Gbit/s. Defaults to 400 for each GPU."),
]


def plan(
    config: Annotated[str | None, typer.Argument(help="Preset name or YAML file. Optional with --model.")] = None,
    overrides: Annotated[list[str] | None, typer.Argument(help="Settings as section.field=value.")] = None,
    model: Model = None,
    data: Data = None,
    gpus: Annotated[
        int | None, typer.Option("--gpus", min=1, help="Number of GPUs (cluster.num_gpus). Defaults to 8.")
    ] = None,
    gpu_memory: GpuMemory = None,
    gpus_per_node: Annotated[
        int | None, typer.Option("--gpus-per-node", min=1, help="Number of GPUs on each node. Defaults to 8.")
    ] = None,
    host_memory: HostMemory = None,
    network: Network = None,
    device_name: Annotated[
        str | None, typer.Option("--device-name", help="GPU type, such as h100 (default), h100-pcie, b200 or l40s.")
    ] = None,
    rates: RatesSource = None,
    mean_tokens: Annotated[
        float | None, typer.Option("--mean-tokens", min=1, help="Expected mean completion length in tokens.")
    ] = None,
    price: Annotated[
        float | None, typer.Option("--price", min=0, help="Price of one GPU-hour, in any currency.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object instead of the table.")] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Train small models locally and compare their memory use with the estimate.")
    ] = False,
    scale_study: Annotated[
        bool, typer.Option("--scale-study", help="Estimate runs of 1.5B to 72B parameters on up to 1,000 GPUs.")
    ] = False,
    fit: ScaleResult = None,
    seed: Annotated[int | None, typer.Option(min=0, help="With --check: random seed. Defaults to 0.")] = None,
) -> None:
    """Estimate a run's memory and step time from its configuration and the model's config.json.

    No weights are loaded and nothing is started, except with --check. Without --rates, speeds are estimated from the
    GPU's data sheet.
    """
    given = _given_options(locals())
    _check_mode_options(given)
    if check:
        from ..bench.memory import run_check

        print_escaped(run_check(seed or 0))
        return
    if scale_study:
        from quorum.orchestration.planning.scale_study import MEASURED, fit_of_file, study

        print_escaped(study(fit_of_file(fit) if fit else MEASURED))
        return
    config, overrides = split_arguments(config, overrides)
    if config is None and model is None and not overrides:
        raise ConfigError("There is nothing to plan. Name a preset or a YAML file, or pass --model and --data.")
    if config is None:
        overrides.insert(0, "run.dir=runs/plan")  # The setting is required, although a plan writes nothing.
    from quorum.orchestration.config_loader import load_run_config
    from quorum.orchestration.planning.fit_suggestions import Hardware
    from quorum.orchestration.planning.shape import find_device

    from ..inputs.options import with_options

    overrides = with_options(config, overrides, model=model, data=data, gpus=gpus)
    loaded = load_run_config(config, overrides)
    if loaded.cluster.device == "cpu":
        _refuse_gpu_options(given)
        _print_machine(config, overrides)
        return
    device = find_device(device_name or "h100")
    hardware = Hardware(
        gpus=loaded.cluster.num_gpus or 8,
        gpu_bytes=1e9 * (gpu_memory or device.memory_gb),
        gpus_per_node=gpus_per_node or 8,
        device=device,
        price=price,
        host_bytes=1e9 * (host_memory or math.inf),
        network=network and network * 1e9 / 8,
    )
    _print_estimate(*_estimate(loaded, hardware, rates, mean_tokens), as_json=as_json)


def _print_estimate(estimate: Estimate, choices: Sequence[Choice], *, as_json: bool) -> None:
    from quorum.configs.choices import describe_choices
    from quorum.orchestration.planning import plan_output

    if as_json:
        overrides = [choice.override for choice in choices]
        print_escaped(json.dumps(plan_output.as_json(estimate) | {"choices": overrides}, indent=2))
        return
    for line in describe_choices(choices):
        print_status(line)
    print_escaped(plan_output.render(estimate))


def _estimate(
    config: RunConfig, hardware: Hardware, rates: str | None, mean_tokens: float | None
) -> tuple[Estimate, list[Choice]]:
    from quorum.configs.choices import Choice
    from quorum.configs.sections import given_settings
    from quorum.orchestration.planning.estimate import Planner
    from quorum.orchestration.planning.layout import COUNT_SETTINGS, WIDTH
    from quorum.orchestration.planning.shape import read_shape
    from quorum.orchestration.setup.choosers.draft import COMPLETION
    from quorum.orchestration.setup.machine import Machine
    from quorum.orchestration.setup.planned_run import plan_run
    from quorum.orchestration.setup.resolve import resolve

    if config.rollout.fleet:
        raise ConfigError(
            "`quorum plan` supports one kind of sampler, but rollout.fleet is set. Plan each kind separately: pass "
            "rollout.fleet=[] and that kind's rollout.tensor_parallel_size. To see the samplers that rollout.fleet "
            "defines, run `quorum train --dry-run`."
        )
    planner = Planner(read_shape(config.model), hardware, _load_rates(rates) if rates else None, mean_tokens)
    measured_width = planner.given.tensor_parallel_size if planner.given else None
    choices: list[Choice] = []
    if measured_width and given_settings(config).isdisjoint([WIDTH, *COUNT_SETTINGS]):
        choices.append(Choice(WIDTH, measured_width, "the rates were measured at that size"))
    overrides = [choice.override for choice in choices]
    run = resolve(config, overrides, Machine.of(hardware), keep_placement=bool(rates), with_pilot=True)
    estimate = plan_run(run, planner)
    if run.usual_limit is not None:
        print_status(
            f"This plan assumes completions of {estimate.rates.mean_completion_tokens:,.0f} tokens on average. The "
            f"run's pilot would then choose a limit of {estimate.config.rollout.max_completion_tokens:,} tokens."
        )
    if not run.has_read_prompts and not rates and COMPLETION not in given_settings(config):
        print_status(
            "warning: The prompts or the tokenizer could not be read, so it is unknown whether the model thinks. This "
            f"plan assumes that it does not, with a limit of {estimate.config.rollout.max_completion_tokens:,} "
            "tokens. A thinking model takes many times longer. Give readable data and a tokenizer, or set "
            f"{COMPLETION}."
        )
    config = estimate.config
    if measured_width not in (None, config.rollout.tensor_parallel_size):
        print_status(
            f"warning: The rates were measured with {WIDTH}={measured_width}, but this plan uses "
            f"{config.rollout.tensor_parallel_size}, so its rollout times are unreliable. Use the same size for both."
        )
    return estimate, [*choices, *run.choices]


def _load_rates(source: str) -> Rates:
    """Read measured speeds from a result of `quorum bench run`, a JSON file of rates, or a run's metrics."""
    from pydantic import ValidationError

    from quorum.orchestration.planning.estimate import Rates, read_rates

    from ..bench.run_summary import read_stored_rates

    if (stored := read_stored_rates(Path(source))) is None:
        return read_rates(source)
    try:
        return Rates.model_validate({**stored, "source": f"measured by `quorum bench run` ({source})"})
    except ValidationError as error:
        raise ConfigError(
            f"The file {source} given to --rates has invalid rates: {stored}. Recreate it with `quorum bench run`."
        ) from error


def _print_machine(config: str | None, overrides: Sequence[str]) -> None:
    """Print the memory and disk that a CPU run would need on this machine."""
    from quorum.configs.choices import describe_choices
    from quorum.orchestration.setup.checked_run import check_run
    from quorum.orchestration.setup.plan_text import note_lines, plan_lines

    run = check_run(config, overrides, purpose="preview", with_pilot=True)
    resolved, checked = run.config, run.checked
    for line in (*plan_lines(resolved, checked), *describe_choices(run.choices), *note_lines(resolved, checked)):
        print_escaped(line)


def _given_options(values: Mapping[str, object]) -> Set[str]:
    """Return the options that the user passed, such as {"--gpus"}. `values` maps parameter names to their values."""
    spelled = {"config": "CONFIG", "overrides": "overrides", "as_json": "--json"}
    given = (name for name, value in values.items() if value is not None and value is not False and value != [])
    return {spelled.get(name, f"--{name.replace('_', '-')}") for name in given}


def _check_mode_options(given: Set[str]) -> None:
    """Raise ConfigError if the command-line options in `given` cannot be used together.

    --check accepts only --seed, and --scale-study accepts only --fit. Neither --seed nor --fit works alone.
    """
    for mode, own in (("--check", "--seed"), ("--scale-study", "--fit")):
        if mode in given and (wrong := given - {mode, own}):
            raise ConfigError(f"`quorum plan {mode}` does not take {', '.join(sorted(wrong))}. It takes only {own}.")
        if own in given and mode not in given:
            raise ConfigError(f"{own} can only be used with `quorum plan {mode}`.")


def _refuse_gpu_options(given: Set[str]) -> None:
    if wrong := sorted(given - {"CONFIG", "overrides", "--model", "--data"}):
        raise ConfigError(
            f"cluster.device is cpu, so these GPU options do not apply: {', '.join(wrong)}. Remove them, or set "
            "cluster.device=cuda."
        )
