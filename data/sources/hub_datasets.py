"""Loads a data set from the Hugging Face Hub, or from its cache if the Hub is unreachable."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorum.host.caches import spare_folder
from quorum.host.scratch import is_writable
from quorum.utils.hub import use_cache_if_offline


def load_hub_dataset(name: str, configuration: str | None, **options: Any) -> Any:
    """Call `datasets.load_dataset`, also without a network or with a read-only cache. Its errors propagate."""
    import datasets

    problem = use_cache_if_offline()
    cache = Path(datasets.config.HF_DATASETS_CACHE)
    if not is_writable(cache):
        options["cache_dir"] = str(_writable_view(cache, name))
    try:
        return datasets.load_dataset(name, configuration, **options)
    except ConnectionError as error:
        if problem is None:
            raise
        raise ConnectionError(f"the data set is not cached, and {problem}") from error


def _writable_view(cache: Path, name: str) -> Path:
    """Return a writable cache that links to the files which the read-only `cache` holds for the data set `name`.

    `datasets` creates lock files in its cache even if it only reads.
    """
    from datasets.naming import camelcase_to_snakecase

    view = spare_folder("hf_datasets_cache")
    *owner, title = name.split("/")
    folder_name = "___".join([*owner, camelcase_to_snakecase(title)])
    for folder, _, files in os.walk(cache.absolute() / folder_name):
        linked = view / Path(folder).relative_to(cache.absolute())
        linked.mkdir(parents=True, exist_ok=True)
        for file in files:
            if not file.endswith(".lock"):
                with suppress(FileExistsError):
                    (linked / file).symlink_to(Path(folder, file))
    return view
