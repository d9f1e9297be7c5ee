"""The learner: DeepSpeed ranks that train the policy on rewarded groups of completions."""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
