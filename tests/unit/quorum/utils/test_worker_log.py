"""Tests how the messages of ranks and samplers reach the terminal and run.log."""

import io
import logging
import subprocess
import sys

from quorum.orchestration.monitoring.display import Display
from quorum.utils.worker_log import WorkerLog, relay
from tests.support.builders import run_config


def test_a_message_of_several_workers_is_shown_once_per_run(tmp_path):
    log = WorkerLog("quorum.learner")
    logging.getLogger("quorum.learner.model.kernels").warning("100%% of %s", "\x1b[2Jkernels")
    logging.getLogger("quorum.learner.model.kernels").debug("a detail")
    log.stop()
    logging.getLogger("quorum.learner.model.kernels").warning("too late")
    messages = log.take()
    assert log.take() == []
    for run in ("first", "second"):
        (tmp_path / run).mkdir()
        with Display(run_config(), tmp_path / run, live=False, stream=(terminal := io.StringIO())):
            for worker in ("learner rank 0", "learner rank 1", "learner rank 0"):
                relay(worker, messages)
        [shown], [logged] = terminal.getvalue().splitlines(), (tmp_path / run / "run.log").read_text().splitlines()
        assert "learner rank 0: 100% of " in shown and "\x1b" not in shown
        assert "WARNING" in logged and "learner rank 0: 100% of " in logged


def test_a_worker_still_collects_after_a_library_configures_logging():
    """vLLM calls `dictConfig` when it is imported."""
    script = """
import logging.config
from quorum.utils.worker_log import WorkerLog
log = WorkerLog("quorum.rollout")
logging.config.dictConfig({"version": 1, "disable_existing_loggers": False})
logging.getLogger("quorum.rollout.sampler").warning("hot")
assert log.take() == [(logging.WARNING, "hot")]
"""
    assert subprocess.run([sys.executable, "-c", script], timeout=60).returncode == 0
