"""A checkpoint that another Python wrote can be loaded, and loading one executes nothing."""

import os

import pytest

from tests.support.integration.run_helpers import quorum
from tests.support.stored_run import DEBIAN_ARCHIVE, extract

pytestmark = [pytest.mark.stack, pytest.mark.timeout(1800)]


@pytest.fixture
def project(tmp_path):
    """Return a folder with the stored run `runs/debian`, its model and its prompts."""
    extract(DEBIAN_ARCHIVE, tmp_path)
    shard = next(tmp_path.glob("runs/debian/checkpoints/step-000001/learner/zero/zero_pp_rank_1_*optim_states.pt"))
    assert b"getattr" in shard.read_bytes()
    return tmp_path


@pytest.mark.slow
def test_checkpoint_of_debians_python_exports_the_trained_weights(project):
    from safetensors.torch import load_file

    done = quorum("export", "runs/debian", "exported", cwd=project)
    assert done.code == 0, done.output[-3000:]
    exported = load_file(project / "exported/model.safetensors")
    trained = load_file(project / "runs/debian/model/model.safetensors")
    base = load_file(project / "base/model.safetensors")
    assert all(weight.equal(trained[name]) for name, weight in exported.items())
    assert not all(weight.equal(base[name].to(weight)) for name, weight in exported.items())


class Call:
    """Is unpickled as a call of a function."""

    def __init__(self, function, *arguments):
        self.function, self.arguments = function, arguments

    def __reduce__(self):
        return self.function, self.arguments


@pytest.mark.parametrize(
    "make",
    [
        lambda stages, folder: Call(os.mkdir, folder),
        lambda stages, folder: Call(getattr, stages, "__init__"),
        lambda stages, folder: Call(getattr, stages.gradients, "weights"),
        lambda stages, folder: Call(getattr, stages, "gradients", None),
        lambda stages, folder: Call(getattr, set, "gradients"),
    ],
    ids=["a function", "no stage", "a member as the owner", "a default", "another class"],
)
def test_checkpoint_may_call_getattr_only_for_a_zero_stage(tmp_path, make):
    import torch

    from quorum.errors import LearnerError
    from quorum.learner.zero import check_safe_to_load, prepare_deepspeed

    prepare_deepspeed("cpu")
    from deepspeed.runtime.zero.config import ZeroStageEnum

    file = tmp_path / "states.pt"
    torch.save({"zero_stage": Call(getattr, ZeroStageEnum, "gradients")}, file)
    check_safe_to_load(file)
    torch.save({"zero_stage": make(ZeroStageEnum, str(tmp_path / "made"))}, file)
    with pytest.raises(LearnerError, match="could execute code"):
        check_safe_to_load(file)
    assert not (tmp_path / "made").exists()
