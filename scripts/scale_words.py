"""Write voting/answers/scales.toml from Unicode's locale data: `pip install babel && python scripts/scale_words.py`.

The table is stored because rewards must not depend on the installed version of a library. Raise
`quorum.migration.RULES` when it changes.
"""

from __future__ import annotations

import re
import textwrap
import unicodedata
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from babel import Locale
from babel.core import get_cldr_version

TABLE = Path(__file__).parents[1] / "voting" / "answers" / "scales.toml"
LOCALES = (
    "af am ar az be bg bn ca cs da de el en es et eu fa fi fil fr gl gu he hi hr hu hy id is it ja ka kk km kn ko lt "
    "lv mk ml mn mr ms my nb nl pa pl pt pt_PT ro ru sk sl sq sr sr_Latn sv sw ta te th tr uk ur uz vi zh zh_Hant"
).split()
OTHER_MEANINGS = frozenset("min bil bill bio bln mia miler mill tri tril".split())
"""Words that often follow a number without multiplying it, as in "5 min"."""
MAX_POWER = 12


def scale_words(locale: str) -> Iterator[tuple[str, str, int]]:
    """Yield (side of the number, word, power of ten) for each of a locale's compact number formats."""
    for length in ("long", "short"):
        for patterns in Locale.parse(locale).compact_decimal_formats.get(length, {}).values():
            for size, pattern in patterns.items():
                text = re.sub("['.\u200f]", "", pattern.pattern.partition(";")[0]).lower()
                word, power = " ".join(text.replace("0", "").split()), len(size) - text.count("0")
                if not word or "0" not in text or word in OTHER_MEANINGS or power > MAX_POWER:
                    continue
                # Shorter abbreviations, such as "M", are also units and variables.
                if length == "long" or sum(unicodedata.category(one)[0] == "L" for one in word) > 2:
                    yield "after" if text.startswith("0") else "before", word, power


def main() -> None:
    table: dict[str, dict[int, set[str]]] = {"after": defaultdict(set), "before": defaultdict(set)}
    for locale in LOCALES:
        for side, word, power in scale_words(locale):
            table[side][power].add(word.replace(" ", "_"))
    lines = [
        f"# Written by scripts/scale_words.py from CLDR {get_cldr_version()}, (c) Unicode, Inc., Unicode License v3.",
        "# Power of ten = the words that stand for it after or before a number. An underscore stands for a space.",
    ]
    for side, powers in table.items():
        lines += ["", f"[{side}]"]
        for power, words in sorted(powers.items()):
            lines += [f'{power} = """', *textwrap.wrap(" ".join(sorted(words)), 110), '"""']
    TABLE.write_text("\n".join(lines) + "\n", "utf-8")


if __name__ == "__main__":
    main()
