"""The hashes with which a resume notices edited code."""

from quorum.utils.source_hashes import SourceReader

SOURCE = '''
import re

class Scorer:
    weight: float = 1.0

async def score(completions, *, width=3, **_):
    """Score."""
    found = [re.findall(r"\\d+", text) or [] for text in completions]
    try:
        return [f"{Scorer().weight:.2f} {one!r:>3} {width}" for one in found], {}, (), lambda: None
    except ValueError:
        return None
'''


def test_every_python_gives_the_hash_that_earlier_runs_stored(tmp_path):
    (tmp_path / "mine.py").write_text(SOURCE)
    reader = SourceReader(["score"], [])
    reader.add_file(tmp_path / "mine.py")
    assert reader.hashes()["mine.py"].digest == "c29ee6cbcd3a57d5"
