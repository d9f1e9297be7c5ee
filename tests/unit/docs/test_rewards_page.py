"""Runs the module, the notebook and the configuration of docs/how-to/use-reward-functions.md unchanged."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.docs.pages import blocks, read_page
from tests.unit.docs.test_plugins_page import printed

PAGE = read_page("how-to/use-reward-functions.md")

USE_CONFIGURATION = """
from quorum import load_config
[voted] = vote([majority], load_config("my.yaml").voting, columns={"factor": [2], "product": [6]})
print(voted.rewards.tolist())
"""


@pytest.mark.slow
def test_examples_run(tmp_path: Path) -> None:
    (module, notebook), [configuration] = blocks(PAGE, "python"), blocks(PAGE, "yaml")
    (tmp_path / "my_rewards.py").write_text(module)
    (tmp_path / "my.yaml").write_text(configuration)
    (tmp_path / "cell.py").write_text(notebook + USE_CONFIGURATION)
    assert printed(tmp_path, "import runpy; runpy.run_path('cell.py')") == "[0.5, 0.0, 1.5]"
