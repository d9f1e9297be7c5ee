"""Checks that the Hub models of a run are cached if the Hub is unreachable."""

from __future__ import annotations

from quorum.configs.schema import RunConfig
from quorum.errors import DataError
from quorum.utils.hub import cached_folder, hub_problem, use_cache_if_offline

from ...cluster.downloads import hub_models
from ...cluster.resources import Teacher


def check_cached_models(config: RunConfig, teacher: Teacher | None, *, with_learner: bool) -> None:
    """Raise DataError if a local run needs weights that are not cached and cannot be downloaded.

    This covers the policy, the teacher, a draft model, the reference model and the critic. The nodes of a cluster have
    their own caches and networks.
    """
    by_kind = hub_models(config, teacher)
    kinds = ("sampler", "teacher", "rank") if with_learner else ("sampler", "teacher")
    models = dict.fromkeys(model for kind in kinds for model in by_kind[kind])
    if not models or config.cluster.address != "local":
        return
    for model in models:
        use_cache_if_offline(*model)
    problem = hub_problem()
    if problem is None:
        return
    missing = [name for name, revision in models if cached_folder(name, revision) is None]
    if missing:
        raise DataError(
            f"The weights of {', '.join(missing)} are not cached, and {problem}. Run `hf download {missing[0]}` on a "
            "machine that has a network and shares this cache, or use the directory of a downloaded model."
        )
