"""Tests that rendered prompts are cached and that cached prompts equal freshly rendered ones."""

from __future__ import annotations

import itertools
import os

import pytest

pytest.importorskip("transformers")

from quorum.configs.schema import DataSection  # noqa: E402
from quorum.data.ground_truth.references import load_references  # noqa: E402
from quorum.data.prompts import loading as prompts
from quorum.data.prompts import table
from quorum.data.prompts.loading import load_prompts  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from quorum.utils.storage import replacing
from tests.support.renderings import made_up_tokenizer  # noqa: E402
from tests.support.sample_data import data_section, write_jsonl  # noqa: E402
from tests.unit.data.prompts.test_loading import fingerprint, source  # noqa: E402

CHAT = "{% for m in messages %}<|im_start|>{{ m.content }}<|im_end|>{% endfor %}"


@pytest.fixture
def tokenizer():
    return made_up_tokenizer(CHAT)


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(table, "MIN_CACHED_BYTES", 100)
    monkeypatch.setattr(prompts, "ROWS_PER_BATCH", 10)


def load(sources, tokenizer, folder=None, extractor=None, **section):
    return load_prompts(
        sources, data_section(**section), tokenizer, max_prompt_tokens=99, folder=folder, extractor=extractor
    )


def rows(count):
    chat = [{"role": "user", "content": "Why?"}]
    return [{"prompt": chat if number % 7 == 0 else f"{number} + 1?", "uid": f"u{number}"} for number in range(count)]


def test_cached_prompts_equal_rendered_prompts(tmp_path, tokenizer, small_pieces):
    path, folder = write_jsonl(tmp_path / "a.jsonl", rows(95)), tmp_path / "runs/.prompts"
    given = ([source(path, id="uid")], tokenizer, folder)
    first, second = load(*given), load(*given)
    assert len(list(folder.iterdir())) == 1
    assert [fingerprint(one) for one in first.prompts] == [fingerprint(one) for one in second.prompts]
    alone = load(*given[:2])
    assert [fingerprint(one) for one in alone.prompts] == [fingerprint(one) for one in first.prompts]
    assert alone.content_hash() == first.content_hash() == type(alone)(tuple(alone.prompts)).content_hash()
    load(*given, prompt_suffix=" Now.")
    tokenizer.chat_template = CHAT + "!"
    assert load(*given).prompts[0].text.endswith("!")
    write_jsonl(path, rows(94))
    assert len(load(*given).prompts) == 94 and len(list(folder.iterdir())) == 4


def test_cache_key_covers_the_extractor_and_the_template_file(tmp_path, tokenizer, small_pieces):
    path, folder = (
        write_jsonl(tmp_path / "a.jsonl", [{"prompt": 'How many? Answer after "####".'}] * 30),
        tmp_path / "b",
    )
    asked = [
        load([source(path)], tokenizer, folder, name, prompt_suffix=" Put it in \\boxed{}.").prompts[0].text
        for name in (None, "auto", None, "auto")
    ]
    assert ["boxed" in text for text in asked] == [True, False] * 2
    for text in ("A: {{ messages[0].content }}", "B: {{ messages[0].content }}"):
        (tmp_path / "mine.jinja").write_text(text)
        made = load([source(path)], tokenizer, folder, chat_template=str(tmp_path / "mine.jinja"))
        assert made.prompts[0].text[:2] == text[:2]


def test_cached_prompt_ids_match_references_after_renaming_the_folder(tmp_path, tokenizer, small_pieces):
    given = source(tmp_path / "*" / "a.jsonl")
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        write_jsonl(tmp_path / name / "a.jsonl", [{"prompt": f"{n} + 1?", "answer": n + 1} for n in range(30)])
        made, references = load([given], tokenizer, tmp_path / "kept"), load_references([given])
        assert {references.get(prompt_id) for prompt_id, _ in made.identities()} == {str(n + 1) for n in range(30)}
        (tmp_path / name / "a.jsonl").unlink()


def test_damaged_or_unwritable_cache_falls_back_to_rendering(tmp_path, tokenizer, small_pieces):
    path, folder = write_jsonl(tmp_path / "a.jsonl", rows(30)), tmp_path / ".prompts"
    load([source(path)], tokenizer, folder)
    [kept] = folder.iterdir()
    kept.write_bytes(kept.read_bytes()[:200])
    assert len(load([source(path)], tokenizer, folder).prompts) == 30
    (tmp_path / "file").write_text("")
    assert len(load([source(path)], tokenizer, tmp_path / "file").prompts) == 30


def test_least_recently_used_cache_files_are_evicted(tmp_path, tokenizer, small_pieces):
    folder = tmp_path / ".prompts"
    for number in range(table.MAX_CACHE_FILES + 3):
        path = write_jsonl(tmp_path / "a.jsonl", rows(20 + number))
        load([source(path)], tokenizer, folder)
    assert len(list(folder.iterdir())) == table.MAX_CACHE_FILES


def test_temporary_file_of_a_killed_run_is_evicted(tmp_path, tokenizer, small_pieces):
    folder = tmp_path / ".prompts"
    folder.mkdir()
    with replacing(folder / "old.arrow") as temporary:
        temporary.touch()
    temporary.touch()
    os.utime(temporary, (0, 0))
    load([source(write_jsonl(tmp_path / "a.jsonl", rows(30)))], tokenizer, folder)
    assert not temporary.exists()


def test_two_runs_can_write_the_same_cache_file_concurrently(tmp_path, tokenizer, small_pieces):
    path, folder = write_jsonl(tmp_path / "a.jsonl", rows(30)), tmp_path / ".prompts"
    load([source(path)], tokenizer, folder)
    [cached] = folder.iterdir()
    content = cached.read_bytes()
    cached.unlink()
    with replacing(cached) as temporary, temporary.open("wb") as slower_run:
        assert len(load([source(path)], tokenizer, folder).prompts) == 30
        slower_run.write(content)
    assert list(folder.iterdir()) == [cached]
    assert len(table.read_cache(cached)) == 30


def test_failed_rendering_leaves_no_cache_file(tmp_path, tokenizer, small_pieces):
    path = write_jsonl(tmp_path / "a.jsonl", [*rows(25), {"prompt": ""}])
    with pytest.raises(DataError, match="line 26: the prompt is empty"):
        load([source(path)], tokenizer, tmp_path / "kept")
    assert list((tmp_path / "kept").iterdir()) == []


def test_columns_of_a_table_are_those_of_its_prompts(tmp_path, tokenizer):
    made = load([source(write_jsonl(tmp_path / "a.jsonl", rows(9)))], tokenizer)
    plain = type(made)(tuple(made.prompts))
    for one in (made, plain):
        assert list(one.identities()) == [(prompt.prompt_id, "a") for prompt in made.prompts]
        assert one.count_shared(made) == 9
        assert one.longest == max(len(prompt.token_ids) for prompt in made.prompts) and not one.is_paired
    assert made.prompts[-1].text == made.prompts[8].text and len(made.prompts[2:5]) == 3
    with pytest.raises(IndexError):
        made.prompts[9]


def test_sources_are_mixed_according_to_their_shares(tmp_path, tokenizer):
    files = [
        write_jsonl(tmp_path / f"{name}.jsonl", [{"prompt": f"{name}{n}"} for n in range(size)])
        for name, size in (("a", 4), ("b", 400), ("c", 100))
    ]
    shares = [0.5, None, None]
    sources = [source(path).model_copy(update={"share": share}) for path, share in zip(files, shares, strict=True)]
    made = load(sources, tokenizer)
    order = made.order(seed=3, shuffle=True)
    drawn = [order.prompt_at(number).data_source for number in range(2000)]
    assert {name: drawn.count(name) for name in "abc"} == {"a": 1000, "b": 800, "c": 200}
    assert all(3 <= drawn[start : start + 8].count("a") <= 5 for start in range(0, 2000, 8))
    firsts = [order.prompt_at(n).text for n in range(2000) if drawn[n] == "b"]
    assert len(set(firsts[:400])) == 400  # no prompt repeats within an epoch
    again = made.order(seed=3, shuffle=True)
    assert [again.prompt_at(n).text for n in (1999, 7)] == [order.prompt_at(n).text for n in (1999, 7)]


def test_shares_that_do_not_add_up_are_refused():
    for shares in itertools.permutations((0.7, 0.5)):
        with pytest.raises(ValueError, match="add up to 1.2"):
            DataSection(train=[{"path": "x", "share": share} for share in shares])


def test_prompts_rendered_on_several_cores_equal_those_of_one(tmp_path, tokenizer, small_pieces, monkeypatch):
    data = [row | {"context": "Unused."} for row in rows(95)]
    data[40]["prompt"] = "1 + " * 200
    sources = [source(write_jsonl(tmp_path / "a.jsonl", data), id="uid")]
    alone = load(sources, tokenizer, on_long_prompt="drop")
    monkeypatch.setattr(prompts, "MIN_PARALLEL_ROWS", 50)
    monkeypatch.setattr(prompts, "count_usable_processes", lambda: 3)
    shared = load(sources, tokenizer, on_long_prompt="drop")
    assert [fingerprint(one) for one in shared.prompts] == [fingerprint(one) for one in alone.prompts]
    assert shared.facts == alone.facts and shared.num_dropped_too_long == 1
    with pytest.raises(DataError, match="line 41: the prompt has"):
        load(sources, tokenizer, on_long_prompt="error")
