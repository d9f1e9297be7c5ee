"""Tests that a job uploads only what its run uses, and no credentials that the user has not named."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest

from quorum.orchestration.jobs.upload import PROJECT as WHOLE_PROJECT
from quorum.orchestration.jobs.upload import select_upload
from tests.support.sample_data import write_set
from tests.support.source_rules import ROOT
from tests.unit.orchestration.jobs.fake_ray import FakeRay
from tests.unit.orchestration.jobs.test_runtime_env import CONFIG, bench, quorum, work, write  # noqa: F401

BASICS = {"my.yaml", "prompts.jsonl"}
RANDOM = "0a1b2c3d" * 4
PRIVATE_KEY = f"-----BEGIN OPENSSH PRIVATE KEY-----\n{RANDOM * 2}\n"
HIDDEN = (".ssh/id_ed25519", ".git-credentials", ".envrc", ".pypirc", ".kube/config", "a/b/.env", "a/.aws/config")
UNUSED = {
    **dict.fromkeys(("credentials.json", "a/b/secrets.yaml", "id_rsa", "notes.txt"), "x"),
    "database.ini": "password = hunter2",
    "study.ipynb": " " * 300_000 + "hf_" + RANDOM,
}
CREDENTIALS = {
    "client.py": f'connect(api_key="{RANDOM}")',
    "generated.py": "#" * 300_000 + f"\nKEY = 'hf_{RANDOM}'",
    "requirements.txt": "--index-url https://me:pass@index.example/simple",
}
JUDGE = "def judge(completions, **_): ..."
REWARD = "voting.rewards=[vote, {function: 'judge.py:judge'}]"
PROJECT = {
    "code/secrets.py": 'api_key = os.environ["API_KEY"]  # As in https://user:password@host',
    "code/runs/tokens.py": "",
    "judge.py": JUDGE,
    "odd [name] *.py": "",
    "pyproject.toml": "",
    "mine.egg-info/entry_points.txt": "",
}


def submit(*words: str) -> str:
    done = quorum("submit", *words)
    assert done.exit_code == 0, done.output
    return done.output


def test_only_python_files_metadata_and_named_files_are_uploaded(ray: FakeRay) -> None:
    write(dict.fromkeys([*HIDDEN, "runs/a/config.yaml"], "x") | UNUSED | CREDENTIALS | PROJECT)
    hidden, unused, credentials, *_ = submit("my.yaml", REWARD).splitlines()
    assert ray.packed == [BASICS | set(PROJECT)]
    assert hidden.endswith(": .envrc, .git-credentials, .kube, .pypirc, .ssh, a/.aws, a/b/.env")
    assert unused.endswith(f"list it in .quorum-upload): {', '.join(sorted(UNUSED))}")
    assert credentials.endswith(f": {', '.join(sorted(CREDENTIALS))}")


STRAY = ("client.p12", "prod.env", "credentials.py", "secrets.yaml", "token.txt", "login.db", "training_args.bin")


def test_run_without_code_uploads_no_python_file_or_metadata(ray: FakeRay) -> None:
    write(PROJECT | {"credentials.py": "", "mine.egg-info/entry_points.txt": "[console_scripts]\nmine = judge:judge"})
    assert "credentials.py" in submit("my.yaml", '--runtime-env={"pip": ["emoji"]}')
    ray.end("quorum-a-1", "FAILED")
    assert quorum("resume", "a", "run.num_steps=9").exit_code == 0
    assert ray.packed == [BASICS, BASICS]


@pytest.mark.parametrize(
    ("setting", "read", "unread"),
    [
        ("model.path", ["model.safetensors", "config.json", "merges.txt", "LICENSE"], ["login.json", "log.jsonl"]),
        ("rollout.engine.options.tokenizer", ["tokenizer_config.json", "spiece.model"], ["login.json"]),
        ("evaluation.data.0.path", ["test/a.jsonl.zst", "train.csv"], []),
        ("evaluation.data.0.path", ["dataset_dict.json", "test/state.json", "test/data.arrow"], ["login.json"]),
    ],
)
def test_named_folder_gives_only_the_files_that_the_run_reads(
    ray: FakeRay, setting: str, read: list[str], unread: list[str]
) -> None:
    write({f"folder/{name}": "{}" for name in (*read, *unread, *STRAY)})
    submit("my.yaml", f"{setting}=folder")
    assert ray.packed == [BASICS | {f"folder/{name}" for name in read}]


def test_folder_of_databases_gives_only_databases(ray: FakeRay) -> None:
    write({"bases/shop/shop.sqlite": "", "bases/prod.env": "", "bases/login.json": ""})
    submit("my.yaml", "voting.equivalence={name: sql, options: {directory: bases, databases: [shop]}}")
    assert ray.packed == [BASICS | {"bases/shop/shop.sqlite"}]


def test_trusted_model_brings_its_own_code_only(ray: FakeRay) -> None:
    model = {"sft/model.safetensors": "", "sft/modeling_mine.py": ""}
    write(model | {"sft/prod.env": "", "credentials.py": ""})
    submit("my.yaml", "model.path=sft", "model.trust_remote_code=true")
    assert ray.packed == [BASICS | set(model)]


def test_folder_in_the_options_of_a_function_arrives_whole(ray: FakeRay) -> None:
    files = {"judge.py": JUDGE, "rubrics/short.md": ""}
    write(files)
    submit("my.yaml", "voting.rewards=[vote, {function: 'judge.py:judge', options: {folder: rubrics}}]")
    assert ray.packed == [BASICS | set(files)]


@pytest.mark.parametrize(
    ("files", "words"),
    [
        ({"quorum/__init__.py": ""}, []),
        ({"mine.egg-info/entry_points.txt": "[vllm.general_plugins]\nmine = helper:register"}, []),
        ({}, ["--env=PYTHONPATH=src"]),
        ({}, ["rollout.engine.options.worker_cls=helper.Worker"]),
    ],
)
def test_code_that_libraries_load_is_uploaded(ray: FakeRay, files: dict[str, str], words: list[str]) -> None:
    write(files | {"helper.py": ""})
    submit("my.yaml", *words)
    assert ray.packed == [BASICS | {"helper.py", *files}]


@pytest.mark.parametrize(("edit", "words"), [("voting: {rewards: ['judge:judge']}", []), ("", ["run.plugins=[judge]"])])
def test_resume_that_adds_code_uploads_it_and_later_submissions_keep_it(
    ray: FakeRay, edit: str, words: list[str]
) -> None:
    write({"judge.py": JUDGE, "helper.py": ""})
    submit("my.yaml")
    ray.end("quorum-a-1", "FAILED")
    write({"my.yaml": CONFIG + edit})
    assert quorum("resume", "a", *words).exit_code == 0
    ray.end("quorum-a-2", "FAILED")
    write({"my.yaml": CONFIG})
    submit("my.yaml", "--resume")
    assert ray.packed == [BASICS, *2 * [BASICS | {"judge.py", "helper.py"}]]


def test_only_a_path_setting_or_an_option_names_a_folder(ray: FakeRay) -> None:
    namesakes = [f"{folder}/database.ini" for folder in ("train", "base", "wandb", "mlflow")]
    write(dict.fromkeys([*namesakes, "tokenizer/vocab.txt"], "password = hunter2"))
    submit("my.yaml", "report.sinks=[wandb]", "rollout.engine.options.tokenizer=tokenizer")
    ray.end("quorum-a-1", "FAILED")
    assert quorum("resume", "a", "report.sinks=[mlflow]").exit_code == 0
    assert ray.packed == 2 * [BASICS | {"tokenizer/vocab.txt"}]


def test_list_file_adds_files_folders_and_globs_which_are_still_checked(ray: FakeRay) -> None:
    vocabulary = json.dumps({"://": 1, "a": 2, "@": 3}, separators=(",", ":"))
    added = {"rubric.md": "x", "assets/deep/vocab.json": vocabulary, "tables/a.csv": "x"}
    write(added | {"assets/deploy": PRIVATE_KEY, "assets/.env": "x", "tables/a.ini": "x"})
    write({".quorum-upload": "# For the judge\nrubric.md\n\nassets/\ntables/*.csv\n"})
    assert "credentials: assets/deploy" in submit("my.yaml")
    assert ray.packed == [BASICS | set(added)]


@pytest.mark.parametrize("line", ["misspelled.md", "ignored.md", "../outside.md", "."])
def test_listed_path_that_adds_nothing_stops_the_submission(ray: FakeRay, line: str) -> None:
    write({"ignored.md": "x", "../outside.md": "x", ".gitignore": "ignored.md", ".quorum-upload": line})
    done = quorum("submit", "my.yaml")
    assert done.exit_code == 2 and f"lists {line}, but" in done.output and not ray.sent


def test_glob_brings_the_answers_of_prepared_sets_also_on_resume(ray: FakeRay) -> None:
    write_set(Path("sets/sums.parquet"), ["1 + 1"], ["2"])
    submit("my.yaml")
    ray.end("quorum-a-1", "FAILED")
    assert quorum("resume", "a", "evaluation.data.0.path=sets/s*s.parquet").exit_code == 0
    assert ray.packed[1] == BASICS | {str(file) for file in Path("sets").iterdir()}


@pytest.mark.slow
def test_upload_of_the_source_tree_has_the_data_that_the_package_reads() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]
    folders = {ROOT / package.replace(".", "/"): patterns for package, patterns in declared.items()}
    files = {file for folder in folders for pattern in folders[folder] for file in folder.glob(pattern)}
    unread = {ROOT / "quorum/py.typed", *ROOT.glob("quorum/configs/cluster/*")}
    needed = {file.relative_to(ROOT) for file in files - unread if file.is_file()}
    assert needed and needed <= select_upload(ROOT, named=[WHOLE_PROJECT]).files


def test_links_do_not_reveal_hidden_files_or_credentials(ray: FakeRay) -> None:
    write({"../.kube/config": "x", "../credentials.json": "x", "../shared/code.py": "", "../shared/.env": ""})
    links = {"kube": "../.kube", "config": "../.kube/config", "a.json": "../credentials.json", "shared": "../shared"}
    for name, target in (links | {"broken": "nowhere"}).items():
        Path(name).symlink_to(target)
    write({"judge.py": JUDGE})
    submit("my.yaml", REWARD)
    assert ray.packed == [BASICS | {"judge.py", "shared/code.py"}]


def test_project_inside_a_hidden_folder_is_uploaded(ray: FakeRay) -> None:
    write({".projects/a/my.yaml": CONFIG, ".projects/a/prompts.jsonl": "{}"})
    submit(".projects/a/my.yaml", "--working-dir=.projects/a")
    assert ray.packed == [BASICS]


def test_python_packages_are_filtered_even_without_a_working_directory(ray: FakeRay) -> None:
    write({"../tools/__init__.py": "", "../tools/.env": "x", "../tools/credentials.json": "x"})
    output = submit(str(Path("my.yaml").absolute()), "--working-dir=none", '--runtime-env={"py_modules": ["../tools"]}')
    assert ray.packed == [{"tools/__init__.py"}] and ".env" in output and "credentials.json" in output


def test_files_that_the_settings_name_arrive_without_their_neighbors_and_again_on_resume(ray: FakeRay) -> None:
    reward = "{function: '.code/judge.py:judge', options: {rubric: .rubric, login: service-account.json}}"
    named = {
        ".config/run.yaml": f"extends: ../my.yaml\nvoting: {{rewards: [vote, {reward}]}}\nmodel: {{path: model}}",
        ".code/judge.py": "def judge(completions, **_): ...",
        ".rubric": "x",
        "service-account.json": PRIVATE_KEY,
    }
    write(named | {".config/other": "x", ".code/.env": "x", "../.cache/blobs/1": "{}", "../.cache/model/.lock": ""})
    Path("../.cache/model/config.json").symlink_to("../blobs/1")
    Path("model").symlink_to("../.cache/model")
    write_set(Path(".data/sums.parquet"), ["1 + 1"], ["2"])
    output = submit(".config/run.yaml", "--data=.data/sums.parquet")
    data = {f".data/sums.{ending}" for ending in ("parquet", "references.parquet", "manifest.json")}
    assert ray.packed == [{"my.yaml"} | set(named) | data | {"model/config.json"}]
    assert "because you have named them: service-account.json" in output
    ray.end("quorum-a-1", "FAILED")
    write({".test.jsonl": "{}"})
    assert quorum("resume", "a", "evaluation.data.0.path=.test.jsonl").exit_code == 0
    assert ray.packed[1] == ray.packed[0] | {".test.jsonl"}


@pytest.mark.parametrize("path", ["data", "data/*.json"])
def test_credentials_among_the_data_files_stop_the_submission(ray: FakeRay, path: str) -> None:
    write({"data/a.json": "{}", "data/credentials.json": json.dumps({"private_key": PRIVATE_KEY})})
    done = quorum("submit", "my.yaml", f"data.train.0.path={path}")
    assert done.exit_code == 2 and "needs data/credentials.json" in done.output and not ray.sent


def test_benchmark_job_uploads_the_same_files(ray: FakeRay) -> None:
    write({".prompts.jsonl": "{}", ".envrc": "x", "secrets.yaml": "x"})
    bench(ray, "my.yaml", "data.train.0.path=.prompts.jsonl")
    assert ray.packed == [{"my.yaml", ".prompts.jsonl"}]


@pytest.mark.parametrize(
    "word", ["--env=JUDGE_API_KEY=hunter2", "rollout.engine.options.hf_token=hunter2", "--env=A=password=hunter2"]
)
def test_secret_never_reaches_the_metadata_of_a_job(ray: FakeRay, word: str) -> None:
    refused = [quorum("submit", "my.yaml", word)]
    submit("my.yaml")
    ray.end("quorum-a-1", "FAILED")
    refused.append(quorum("resume", "a", word))
    assert len(ray.sent) == 1 and all(done.exit_code == 2 and "hunter2" not in done.output for done in refused)


def test_resume_does_not_repeat_the_secret_of_an_earlier_release(ray: FakeRay) -> None:
    submit("my.yaml")
    ray.end("quorum-a-1", "FAILED")
    ray.jobs["quorum-a-1"].metadata["quorum_words"] = json.dumps(["my.yaml", "rollout.engine.options.hf_token=hunter2"])
    assert quorum("resume", "a").exit_code == 0 and "hunter2" not in str(ray.sent[1])


def test_an_ignored_folder_leaves_no_empty_copy(tmp_path_factory: pytest.TempPathFactory) -> None:
    """An empty `.egg-info` folder in the working directory would hide the installed package's entry points."""
    write({".gitignore": "*.egg-info/", "mine.egg-info/PKG-INFO": "x", "code/deep/a.py": ""})
    Path("outputs").mkdir()
    links = tmp_path_factory.mktemp("links")
    select_upload(Path(), named=[WHOLE_PROJECT]).link_into(links)
    folders = {str(path.relative_to(links)) for path in links.rglob("*") if path.is_dir()}
    assert folders == {"code", "code/deep", "outputs"}
