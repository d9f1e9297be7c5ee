"""Tests that the web page of `quorum review` stores only valid forms from its own pages."""

from __future__ import annotations

import json
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

import pytest

import quorum
from quorum.analysis.report.report import story
from quorum.analysis.review.page import ReviewServer
from quorum.analysis.review.prompt_text import readable_prompt
from quorum.cli.review import review as review_command
from tests.support.review_builder import RIGHT, changes, greedy_run, serving


def request(server: ReviewServer, path: str, form: dict | None = None, host: str = "localhost") -> tuple[int, str]:
    connection = HTTPConnection(*server.server_address, timeout=30)
    connection.request(
        "GET" if form is None else "POST", f"/{server.token}{path}", urlencode(form or {}), {"Host": host}
    )
    response = connection.getresponse()
    return response.status, response.read().decode()


def test_foreign_and_invalid_forms_store_nothing(tmp_path: Path) -> None:
    opened = quorum.review(greedy_run(tmp_path, changes(gained=2)))
    with serving(opened) as server:
        form = {"prompt": opened.selected[0].key, "action": "save", "correct": 0}
        assert request(server, "/", form, host="other.test")[0] == request(server, "/", host="other.test")[0] == 403
        for wrong in ({"correct": ""}, {"correct": 2}, {"prompt": "other"}, {"action": "other"}):
            assert request(server, "/", form | wrong)[0] == 400
        assert request(server, "/prompt-3")[0] == 404 and not (opened.path / "review").exists()
        assert request(server, "/", form)[0] == request(server, "/")[0] == 303 and server.next_url() == "prompt-2"


def test_no_result_is_shown_while_prompts_are_left(tmp_path: Path) -> None:
    with ReviewServer(quorum.review(greedy_run(tmp_path, changes(gained=2)))) as server:
        assert "Prompt 1 of 2" in server.answer("/closed")
        quorum.review(server.review.path).judge_with_references()
        assert "Undecided" in server.answer("/"), "the page sees the judgements of another process"


def test_skipping_a_new_answer_keeps_the_earlier_judgements(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, {0: ["3"], 4: [RIGHT], 8: ["5"]})
    quorum.review(run, steps=[4]).judge_with_references()
    opened = quorum.review(run, steps=[4, 8])
    with ReviewServer(opened) as server:
        skip = {"prompt": [opened.selected[0].key], "action": ["skip"]}
        server.submit(skip)
        assert [(one.num_gained, one.num_unknown) for one in opened.compare().comparisons] == [(1, 0), (0, 1)]
        server.submit(skip)  # The page now shows the ticks, so the user withdraws them knowingly.
        assert opened.compare().comparisons[0].num_unknown == 1


def test_page_is_the_same_whichever_model_gave_which_answer(tmp_path: Path) -> None:
    pages = []
    for name in ("gained", "lost"):
        with serving(quorum.review(greedy_run(tmp_path / name, changes(**{name: 3})))) as server:
            pages.append([request(server, f"/prompt-{n}")[1] for n in (1, 2, 3)])
    assert pages[0] == pages[1] and "Tick every correct answer" in pages[0][0]


@pytest.mark.parametrize(
    "template",
    [
        "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n",
        "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\n{}<|eot_id|><|start_header_id|>assistant",
        "<bos><start_of_turn>user\n{}<end_of_turn>\n<start_of_turn>model\n",
        "<s>[INST] {} [/INST]",
        "<|user|>\n{}</s>\n<|assistant|>\n",
    ],
)
def test_prompt_is_shown_without_chat_tokens(template: str) -> None:
    question = "Is <s>1</s> < |2|?\nUse <think> tags."
    assert (readable_prompt(template.format(question)), readable_prompt(question)) == (f"User:\n{question}", question)


def test_summary_repeats_the_conclusion_until_judgements_change(tmp_path: Path) -> None:
    opened = quorum.review(greedy_run(tmp_path, changes(gained=12)))
    opened.judge_with_references()
    headline = opened.compare().headline()
    assert f"review judged 12 of 12 held-out prompts. {headline}" in " ".join(story(opened.path).split())
    opened.judge_with_grader(lambda solution_str: {"score": RIGHT not in solution_str, "length": 9})
    assert "This run has judgements from a review" in " ".join(story(opened.path).split())
    assert opened.compare().final.verdict == "worse"


def test_interrupted_review_prints_no_interim_result(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.setattr("quorum.cli.review._serve_page", lambda *_: None)
    review_command(str(greedy_run(tmp_path, changes(gained=2))))
    result = json.loads(capsys.readouterr().out.splitlines()[-1].removeprefix("RESULT "))
    assert result["verdict"] is None and result["num_pending"] == 2 and not {"change", "comparisons"} & result.keys()


def test_a_second_tab_cannot_replace_a_judgement_that_it_has_not_shown(tmp_path: Path) -> None:
    opened = quorum.review(greedy_run(tmp_path, changes(gained=2)))
    item = opened.selected[0]
    with serving(opened) as server:
        assert 'name="stored" value="pending"' in request(server, "/prompt-1")[1]
        form = {"prompt": item.key, "stored": "pending"}
        assert request(server, "/", form | {"action": "save", "correct": 0})[0] == 303
        code, page = request(server, "/", form | {"action": "skip"})
        assert code == 400 and "Nothing was saved" in page and opened.judgements.is_correct(item, 0)
        assert 'name="stored" value="True-False"' in page
        assert request(server, "/", form | {"action": "skip", "stored": "True-False"})[0] == 303
        assert opened.judgements.is_correct(item, 0) is None


def test_page_alone_reopens_the_finished_review(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = str(greedy_run(tmp_path, changes(gained=12)))
    review_command(run, count=3, references=True)
    served = []
    monkeypatch.setattr("quorum.analysis.inspect.server.serve", lambda server, **_: served.append(server))
    review_command(run, page=True)
    with served[0] as server:
        assert len(server.review.selected) == 3 and server.next_url() == "result"
