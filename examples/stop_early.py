"""Train the demo's toy model until its answers mostly agree, then print its accuracy before and after."""

import quorum


def stop_when_answers_agree(step):
    if step.metrics["vote/agreement_mean"] > 0.5:
        step.stop()


config = {"extends": "guessing", "run": {"dir": "runs/stop-early"}, "rollout.num_samplers": 1, "learner.num_ranks": 1}
result = quorum.train(config, callbacks=[stop_when_answers_agree])
figures = result.figures()
print(f"Stopped after {result.num_steps} steps.")
print(f"Greedy accuracy went from {figures['greedy_before']:.0%} to {figures['greedy_after']:.0%}.")
