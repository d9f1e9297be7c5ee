"""`quorum bench`: measure a user's configuration, or one part of Quorum with a fixed workload."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from textwrap import wrap
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..errors import ConfigError
from ..utils.outputs import has_keys, has_text, require_empty, require_replaceable
from ..utils.progress import Heartbeat
from ..utils.terminal import print_escaped, print_status
from .common import Data, Gpus, split_arguments
from .submit import Env, RuntimeEnvOption, parse_job_options, show

if TYPE_CHECKING:
    from ..bench.results import BenchResult

RUN, TUNE = "run", "run --tune"
GSM8K = "pipeline --workload gsm8k"
TRL_NATURAL = "pipeline --against trl --workload"
NATURAL_WORKLOADS = ("natural", "natural-defaults", "gsm8k", "gsm8k-defaults")
BENCHES = {
    RUN: ("run", "a rehearsal of your CONFIG, and its speed for each number of samplers, locally or on a cluster"),
    TUNE: ("tune", "the fastest settings for your CONFIG that leave its training unchanged"),
    "rollout": ("rollout", "tokens per second of 1, 2 and 4 samplers with random weights"),
    "pipeline --against trl": ("pipeline_trl", "a whole step, compared with TRL's GRPOTrainer and vLLM"),
    TRL_NATURAL: ("pipeline_trl_natural", "the same with the workloads of natural length"),
    "elastic": ("elastic", "adding and removing samplers in a live run, and the tokens saved by ending votes early"),
    "learn": ("learn", "one optimizer step at four model sizes, compared with TRL's trainer"),
    "pipeline": ("pipeline", "a whole step, compared with plain vLLM and a plain training loop"),
    "pipeline --workload": ("pipeline_natural", "the same with a pretrained model and completions of natural length"),
    GSM8K: ("pipeline_gsm8k", "the same with granite-4.0-350m on GSM8K, from the Hub or from --data"),
    "pipeline --schedule": ("schedule", "synchronous and asynchronous steps with simulated durations"),
    "pipeline --tools": ("slow_tools", "asynchronous training with slow tool calls, compared with instant ones"),
    "rollout --calibrate": ("rollout_calibrate", "the cost model's predictions, compared with real generation times"),
    "scale": ("scale", "groups per second and driver CPU time with 1 to 1,024 simulated samplers"),
    "scale --layouts": ("scale_layouts", "simulated step times on 8 to 64 GPUs, and where the autoscaler settles"),
    "startup": ("startup", "the phases of a cold start of quorum train, up to the first update"),
    "sync": ("sync", "weight sync, compared with a plain Gloo broadcast and a memory copy"),
    "vote": ("vote", "answers voted on per second, compared with a plain loop over math-verify"),
}
"""The available benchmarks, as {name and flags on the command line: (module, help text)}. Everyday ones come first.

Except for `run` and `tune`, a module is in `bench/components/` and defines `run(root, repeats, seed, **options)`.
That function writes its files below `root` and returns the measurements by name, the most important first.
"""
SIMULATED = ("pipeline --schedule", "scale", "scale --layouts", "vote")
"""The modes that measure neither vLLM nor DeepSpeed, so they run with any version of these libraries."""
DEFAULT_MINUTES, MAX_MINUTES = 60.0, 10_000
INPUTS = dict.fromkeys(("model", "data", "gpus"))
"""The options of `quorum bench run` that become overrides."""
OPTIONS: Mapping[str, Mapping[str, object]] = {
    "pipeline --workload": {"workload": "natural"},
    "pipeline --against trl": {"workload": "spread"},
    "rollout": {"samplers": [1, 2, 4], "model": "3m-spread"},
    RUN: {"config": None, "overrides": [], "samplers": [], "steps": None, "warm_up": 1, **INPUTS},
    TUNE: {"config": None, "overrides": [], "steps": None, "warm_up": 1, "budget": DEFAULT_MINUTES, **INPUTS},
    TRL_NATURAL: {"workload": "natural", "data": None},
    GSM8K: {"workload": "gsm8k", "data": None},
}
"""The options that define each benchmark mode's workload, with their defaults.

Two results can be compared only if they were measured with the same options.
"""
WORSE_EXIT = 5
"""The exit code for a regression: a measurement is over --tolerance percent worse than the --against baseline."""
DEFAULT_CHART, NO_CHART = "runs/bench-run.html", "none"

Samplers = Annotated[
    str | None,
    typer.Option(
        metavar="N,N...",
        help="Numbers of samplers to measure. Mode `run` defaults to the configured number, and `rollout` to 1,2,4.",
    ),
]
Workload = Annotated[
    str | None,
    typer.Option(
        help="Mode `pipeline`: `natural` or `natural-defaults` (SmolLM2-135M-Instruct on word problems), "
        "`gsm8k` or `gsm8k-defaults` (granite-4.0-350m). "
        "With `--against trl`, also `spread` (3.2M parameters, default), `short` (0.6M), `real` (0.5B), "
        "`pretrained` or `pretrained-adaptive` (both SmolLM2-135M-Instruct)."
    ),
]
BenchModel = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Mode `run`: Hub name or directory of the model. Mode `rollout`: the architecture to run with random "
        "weights: qwen2.5-0.5b to 72b, llama-3.1-8b, qwen3-14b or tiny. It defaults to a model of 3.2M parameters.",
    ),
]
Against = Annotated[
    list[str] | None,
    typer.Option(
        metavar="FILE|trl",
        help="Compare with a FILE that --json wrote. Exit with code 5 if a measurement is over --tolerance percent "
        "worse. In mode `pipeline`, pass `trl` to compare with TRL's GRPOTrainer. Can be repeated.",
    ),
]
Steps = Annotated[
    int | None,
    typer.Option(min=1, help="Mode `run`: steps to measure for each number of samplers. Defaults to --repeats."),
]
WarmUp = Annotated[
    int | None, typer.Option(min=0, help="Mode `run`: warm-up steps before each measurement. Defaults to 1.")
]
Tune = Annotated[
    bool, typer.Option("--tune", help="Mode `run`: try faster layouts and memory settings, and print the best ones.")
]
Budget = Annotated[
    float | None,
    typer.Option(metavar="MINUTES", help=f"With --tune: time limit for all trials. Defaults to {DEFAULT_MINUTES:g}."),
]
Chart = Annotated[
    str | None,
    typer.Option(metavar="FILE|none", help=f"Mode `run`: HTML file for the chart. Defaults to {DEFAULT_CHART}."),
]
JobAddress = Annotated[
    str | None,
    typer.Option(
        metavar="URL", help="Mode `run`: submit the benchmark as a Ray job to this address, as in http://HEAD:8265."
    ),
]
WorkingDir = Annotated[
    str | None,
    typer.Option(metavar="DIR|none", help="With --address: directory to upload. Defaults to the current one."),
]


@dataclass(frozen=True, slots=True)
class JobOptions:
    """The command-line options that say where and how `quorum bench run` is submitted as a Ray job."""

    address: str | None
    working_dir: str | None
    env: list[str] | None
    runtime_env: str | None


def bench(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="The mode: one of those listed above.")],
    config: Annotated[str | None, typer.Argument(help="Mode `run`: preset name or YAML file.")] = None,
    overrides: Annotated[list[str] | None, typer.Argument(help="Mode `run`: section.field=value settings.")] = None,
    samplers: Samplers = None,
    steps: Steps = None,
    warm_up: WarmUp = None,
    tune: Tune = False,
    budget: Budget = None,
    chart: Chart = None,
    address: JobAddress = None,
    working_dir: WorkingDir = None,
    env: Env = None,
    runtime_env: RuntimeEnvOption = None,
    repeats: Annotated[int, typer.Option(min=1, help="Number of measurements after the warm-up.")] = 5,
    seed: Annotated[
        int, typer.Option(min=0, help="Random seed for prompts and sampling. Mode `run` defaults to run.seed.")
    ] = 0,
    schedule: Annotated[
        bool, typer.Option("--schedule", help="Mode `pipeline`: compare synchronous with asynchronous training.")
    ] = False,
    tools: Annotated[bool, typer.Option("--tools", help="Mode `pipeline`: time slow tool calls.")] = False,
    calibrate: Annotated[bool, typer.Option("--calibrate", help="Mode `rollout`: check the cost model.")] = False,
    layouts: Annotated[bool, typer.Option("--layouts", help="Mode `scale`: simulate GPU layouts.")] = False,
    against: Against = None,
    tolerance: Annotated[float, typer.Option(min=0, help="With --against: allowed regression in percent.")] = 10.0,
    json: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Write the result and machine details to FILE.")
    ] = None,
    workload: Workload = None,
    model: BenchModel = None,
    data: Data = None,
    gpus: Gpus = None,
    keep: Annotated[
        Path | None, typer.Option(help="Keep generated models, prompts and runs in this new folder.")
    ] = None,
) -> None:
    """Measure the throughput of your configuration or of one component, and print it as a table and as JSON.

    To find the bottleneck of your model, prompts and layout:

    \b
      quorum bench run my.yaml --samplers 1,2,4 --steps 5

    All modes other than `run` use fixed workloads on this machine. Some modes compare two implementations by running
    them in turn. They report the median ratio of the two speeds, which is less sensitive to background load.
    """
    from ..bench.results import read_baseline

    files = [file for file in against or [] if file != "trl"]
    flags = {"--schedule": schedule, "--tools": tools, "--against trl": "trl" in (against or [])}
    flags |= {"--calibrate": calibrate, "--layouts": layouts, "--tune": tune}
    mode = _select_mode(name, _with_workload(flags, name, workload))
    job = JobOptions(address, working_dir, env, runtime_env)
    given = {"config": config, "overrides": overrides or None, "model": model, "data": data or None, "gpus": gpus}
    sizes = {"samplers": _parse_counts(samplers), "budget": _checked_budget(budget), "steps": steps, "warm_up": warm_up}
    options = _resolve_options(mode, {**given, **sizes, "workload": workload})
    _check_run_options(mode, job, chart, files)
    if name == RUN:
        source = context.get_parameter_source("seed")
        options, seed = _resolve_run(options, job, repeats, seed if source and source.name != "DEFAULT" else None)
    stored_name = mode.replace(" --against", "").replace(" --", "-").replace(" ", "-")
    described = options | ({"against": "trl"} if flags["--against trl"] else {})
    baselines = {file: read_baseline(Path(file), stored_name, {"seed": seed, **described}) for file in files}
    if json is not None:
        require_replaceable(json, "a benchmark result", has_keys("bench", "workload", "figures"))
        _check_writable("--json", json)
    if keep is not None and address is None:
        require_empty(keep)
    if mode == RUN:
        result = _measure_run(options, seed, keep, job, chart or DEFAULT_CHART)
    elif mode == TUNE:
        result = _tune_run(stored_name, options, seed, keep, job)
    else:
        result = _measure_fixed(mode, stored_name, options, described, seed, repeats, keep)
    _store_and_compare(result, json, baselines, tolerance)


def _measure_fixed(
    mode: str,
    stored_name: str,
    options: Mapping[str, Any],
    described: Mapping[str, Any],
    seed: int,
    repeats: int,
    keep: Path | None,
) -> BenchResult:
    """Run a benchmark that has a fixed workload, and print its results as a table and as JSON.

    Args:
        mode: the benchmark to run, as a key of `BENCHES`.
        stored_name: the benchmark's name in the result.
        options: keyword arguments for the benchmark's `run` function.
        described: the options to record in the result.
        keep: the folder for generated files, or None for a temporary one.
    """
    from quorum.orchestration.cluster.diagnostics import refuse_unsupported_versions

    from ..bench.harness import folder, report_progress
    from ..bench.results import BenchResult

    if mode not in SIMULATED:
        refuse_unsupported_versions()
    with Heartbeat(), folder(keep) as root:
        report_progress(f"preparing the benchmark `{mode}`")
        run = import_module(f"quorum.bench.components.{BENCHES[mode][0]}").run
        result = BenchResult(stored_name, run(root, repeats, seed, **options), seed, repeats, described)
    print_escaped(result.table())
    print_escaped(result, flush=True)
    return result


def _resolve_run(
    options: Mapping[str, Any], job: JobOptions, repeats: int, seed: int | None
) -> tuple[dict[str, Any], int]:
    """Validate the options of `quorum bench run`, and return (options with defaults filled in, the run's seed).

    `repeats` is the default for --steps. A `seed` other than None overrides `run.seed`. The options in `INPUTS`
    become overrides too.
    """
    from quorum.orchestration.config_loader import load_run_config

    from ..inputs.job_paths import path_in_job
    from ..inputs.options import with_options

    config, overrides = split_arguments(options["config"], options["overrides"])
    if config is None and options["model"] is None and not overrides:
        raise ConfigError(
            "`quorum bench run` needs a preset name, a YAML file or --model and --data, as in "
            "`quorum bench run my.yaml --samplers 1,2`."
        )
    overrides += [] if seed is None else [f"run.seed={seed}"]
    complete = {**options, "config": config}
    model, data, gpus = map(complete.pop, INPUTS)
    locate: Callable[[str], str] = str
    if job.address is not None:
        locate = partial(path_in_job, *parse_job_options(job.working_dir or ".", job.runtime_env, job.env))
    # A directory named after the time would make the overrides differ from those of every baseline.
    overrides = with_options(config, overrides, model=model, data=data, gpus=gpus, locate=locate, run_name="bench")
    complete |= {"overrides": overrides, "steps": options["steps"] or repeats}
    return complete, load_run_config(config, overrides).run.seed


def _measure_run(options: Mapping[str, Any], seed: int, keep: Path | None, job: JobOptions, chart: str) -> BenchResult:
    """Run `quorum bench run` on this machine or as a Ray job, and print the results.

    `keep` is the folder in which to keep the generated files, if any. `chart` is the path of the HTML chart to write.
    """
    from ..bench.results import BenchResult
    from ..bench.run_summary import format_chart_page, format_summary

    if chart != NO_CHART:
        require_replaceable(Path(chart), "a benchmark's chart", has_text("<title>Benchmark of "))
        _check_writable("--chart", Path(chart))
    if job.address is not None:
        flags = ["--samplers", ",".join(map(str, options["samplers"]))] if options["samplers"] else []
        result = BenchResult.from_output(_run_as_job(options, flags, keep, job), RUN, options)
    else:
        from ..bench.run import measure

        with Heartbeat():
            figures = measure(**options, keep=keep)
        result = BenchResult(RUN, figures, seed, options["steps"], options)
        print_escaped(format_summary(figures))
        print_escaped(result, flush=True)
    if chart != NO_CHART:
        title = f"Benchmark of {options['config'] or 'the defaults'}"
        page = format_chart_page(result.figures, title, result.machine)
        Path(chart).write_text(page, encoding="utf-8")
        print_status(f"wrote the chart to {chart}")
    return result


def _tune_run(name: str, options: Mapping[str, Any], seed: int, keep: Path | None, job: JobOptions) -> BenchResult:
    """Run `quorum bench run --tune` on this machine or as a Ray job, and print the results."""
    from ..bench.results import BenchResult

    if job.address is not None:
        flags = ["--tune", "--budget", str(options["budget"])]
        return BenchResult.from_output(_run_as_job(options, flags, keep, job), name, options)
    from ..bench.tune import format_tuning, tune

    with Heartbeat():
        result = BenchResult(name, tune(**options, keep=keep), seed, options["steps"], options)
    print_escaped(format_tuning(result.figures))
    print_escaped(result, flush=True)
    return result


def _run_as_job(options: Mapping[str, Any], flags: list[str], keep: Path | None, job: JobOptions) -> str:
    """Run the benchmark as a Ray job, print its log as it grows, and return the log. Exit if the job fails."""
    from quorum.orchestration.config_loader import load_run_config
    from quorum.orchestration.jobs.client import Jobs
    from quorum.orchestration.jobs.following import run_command_as_job
    from quorum.orchestration.jobs.submissions import arguments_on_cluster
    from quorum.orchestration.jobs.supervisor import config_argument
    from quorum.orchestration.jobs.upload_checks import named_paths

    config, overrides = options["config"], options["overrides"]
    working_dir, runtime_env = parse_job_options(job.working_dir or ".", job.runtime_env, job.env)
    if keep is not None and not keep.is_absolute():
        raise ConfigError(f"With --address, --keep names a folder on the cluster. Give an absolute path, not {keep}.")
    loaded = load_run_config(config, overrides)
    arguments = arguments_on_cluster(loaded, config, overrides, working_dir, runtime_env)
    named = [] if working_dir is None else named_paths(loaded, config_argument(arguments), working_dir)
    words = ["bench", RUN, *arguments, "--chart", NO_CHART]
    words += ["--steps", str(options["steps"]), "--warm-up", str(options["warm_up"]), *flags]
    words += [] if keep is None else ["--keep", str(keep)]
    log: list[str] = []

    def write(text: str) -> None:
        log.append(text)
        show(text)

    ended = run_command_as_job(
        Jobs(job.address),
        words,
        write,
        label="bench",
        working_dir=working_dir,
        runtime_env=runtime_env,
        named_paths=named,
    )
    if ended.exit_code:
        print_status(f"the benchmark's job {ended.id} {ended.end} with exit code {ended.exit_code}")
        raise typer.Exit(ended.exit_code)
    return "".join(log)


def _store_and_compare(
    result: BenchResult, path: Path | None, baselines: Mapping[str, Mapping[str, Any]], percent: float
) -> None:
    """Write the result to `path`, if given, and compare it with each earlier result in `baselines`.

    The command exits with `WORSE_EXIT` if a measurement is more than `percent` percent worse than in a baseline.
    """
    from ..bench.results import compare, write_result

    if path is not None:
        write_result(path, result)
    is_worse = False
    for file, baseline in baselines.items():
        text, worse = compare(baseline, result.document(), percent / 100)
        print_escaped(f"against {file}, tolerance {percent:g}%:\n{text}")
        if worse:
            is_worse = True
            print_status(f"worse than {file} by more than {percent:g}%: {', '.join(worse)}")
    if is_worse:
        raise typer.Exit(WORSE_EXIT)


def _list_modes() -> str:
    """Return the list of benchmark modes for `--help`."""
    lines = ["\b", "Modes:"]
    for mode, (_, description) in BENCHES.items():
        if mode != TRL_NATURAL:  # The help of --workload covers this variant.
            lines += wrap(f"{mode:<25}  {description}", 78, initial_indent="  ", subsequent_indent=" " * 29)
    return "\n".join(lines)


bench.__doc__ = f"{inspect.getdoc(bench)}\n\n{_list_modes()}"


def _with_workload(flags: Mapping[str, bool], name: str, workload: str | None) -> dict[str, bool]:
    """Add the flags by which --workload selects a variant of the pipeline benchmark."""
    if flags["--against trl"]:
        return {**flags, "--workload": workload in NATURAL_WORKLOADS}
    selects = name == "pipeline" and workload is not None and not any(flags.values())
    return {**flags, "--workload": selects, "gsm8k": selects and workload in ("gsm8k", "gsm8k-defaults")}


def _select_mode(name: str, flags: Mapping[str, bool]) -> str:
    """Join a benchmark's name and its enabled flags, as in "pipeline --schedule". Raise ConfigError if unknown."""
    mode = " ".join([name, *(flag for flag, is_given in flags.items() if is_given)])
    if mode not in BENCHES:
        known = ", ".join(sorted(BENCHES, key=lambda one: "--" in one))
        raise ConfigError(f"There is no `quorum bench {mode}`. Choose one of: {known}.")
    return mode


def _parse_counts(text: str | None) -> list[int] | None:
    try:
        counts = None if text is None else sorted({int(word) for word in text.split(",")})
    except ValueError:
        counts = [0]
    if counts and counts[0] < 1:
        raise ConfigError(f"--samplers must be positive integers separated by commas, as in 1,2,4. Got {text}.")
    return counts


def _checked_budget(minutes: float | None) -> float | None:
    if minutes is not None and not 0 < minutes <= MAX_MINUTES:
        raise ConfigError(f"--budget must be above 0 and at most {MAX_MINUTES:,} minutes. Got {minutes:g}.")
    return minutes


def _resolve_options(mode: str, given: Mapping[str, object]) -> dict[str, Any]:
    """Return the options of the benchmark `mode`, using defaults where the value in `given` is None.

    Raises ConfigError if `given` sets an option that this benchmark does not accept.
    """
    known = OPTIONS.get(mode, {})
    for option in [option for option, value in given.items() if value is not None and option not in known]:
        owners = " and ".join(f"`quorum bench {one}`" for one, options in OPTIONS.items() if option in options)
        shown = f"a configuration ({given[option]})" if option == "config" else f"--{option.replace('_', '-')}"
        raise ConfigError(f"`quorum bench {mode}` does not take {shown}. Use that only with {owners}.")
    return {option: default if given[option] is None else given[option] for option, default in known.items()}


def _check_run_options(mode: str, job: JobOptions, chart: str | None, baselines: list[str]) -> None:
    """Raise ConfigError if --chart, --against or a Ray job option was given where it has no effect."""
    if mode == TUNE and (baselines or chart not in (None, NO_CHART)):
        raise ConfigError(f"--tune does not take {'--against' if baselines else '--chart'}. Remove one of the two.")
    for option, value in {"--address": job.address, "--chart": chart}.items():
        if value is not None and mode not in (RUN, TUNE):
            raise ConfigError(f"`quorum bench {mode}` does not take {option}. Use that only with `quorum bench run`.")
    for option, setting in {
        "--working-dir": job.working_dir,
        "--env": job.env,
        "--runtime-env": job.runtime_env,
    }.items():
        if setting and job.address is None:
            raise ConfigError(f"{option} applies only to a Ray job. Use it with `quorum bench run --address URL`.")


def _check_writable(option: str, path: Path) -> None:
    """Raise ConfigError if `path` cannot be written. `option` is the flag to name in the message, such as --json."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        is_new = not path.exists()
        path.open("a").close()
        if is_new:
            path.unlink()
    except OSError as error:
        raise ConfigError(f"{option} {path} cannot be written ({error.strerror}). Choose another path.") from error
