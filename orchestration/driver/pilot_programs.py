"""Finds a data source whose replies are programs, which the vote cannot compare."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.answer_kinds import reads_only_short_answers
from quorum.types import Prompt, Tally
from quorum.voting.extractors.programs import PROGRAM_ADVICE, ends_with_program

MIN_PROGRAMS = 4
"""Fewer programs than this say too little about their source."""
_ASKS_FOR_PROGRAM = re.compile(
    r"(?i)\b(?:write|implement|complete|generate)\b[^.\n]{0,40}\b(?:function|program|script|code)\b"
)


def program_problem(config: RunConfig, groups: Sequence[tuple[Prompt, Tally, Sequence[str]]]) -> str:
    """Describe the first source in which most replies are programs, or return "" if there is none.

    Each group has its prompt, its tally and its completions' texts. A reply may also use a program on the way to a
    marked answer. It then counts only if its prompt asks for a program.
    """
    num_replies, num_programs = Counter[str](), Counter[str]()
    for prompt, tally, texts in groups:
        if reads_only_short_answers(config.voting, prompt.extractor):
            is_asked = _ASKS_FOR_PROGRAM.search(prompt.text) is not None
            unmarked = [text for text, answer in zip(texts, tally.answers, strict=True) if is_asked or answer is None]
            num_replies[prompt.data_source] += len(texts)
            num_programs[prompt.data_source] += sum(map(ends_with_program, unmarked))
    for source, count in num_programs.most_common():
        if count >= MIN_PROGRAMS and 2 * count > num_replies[source]:
            return f"{count} of the pilot's {num_replies[source]} replies to {source} are programs. {PROGRAM_ADVICE}"
    return ""
