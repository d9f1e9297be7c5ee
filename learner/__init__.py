"""The learner: DeepSpeed ranks that train the policy on rewarded groups of completions."""
