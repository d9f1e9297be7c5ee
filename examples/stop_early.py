"""Train the demo's toy model until its answers mostly agree, then print its accuracy before and after."""

import quorum


def stop_when_answers_agree(step):
    if step.metrics["vote/agreement_mean"] > 0.5:
        step.stop()


demo = quorum.load_config("guessing").model_dump(mode="json")
config = {
    "run": {"dir": "runs/stop-early", "num_steps": 16},
    "model": demo["model"],
    "data": demo["data"],
    "evaluation.data": demo["evaluation"]["data"],
    "rollout": {"prompts_per_step": 32, "completions_per_prompt": 16, "max_completion_tokens": 24},
    "learner.learning_rate": 1e-4,  # A toy model needs a higher rate than the default.
}
result = quorum.train(config, callbacks=[stop_when_answers_agree])
figures = result.figures()
print(f"Stopped after {result.num_steps} steps.")
print(f"Greedy accuracy went from {figures['greedy_before']:.0%} to {figures['greedy_after']:.0%}.")
