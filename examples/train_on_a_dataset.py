"""Train SmolLM2-135M-Instruct on a Dataset, with the vote and a reward function. Run it again to resume it."""

import random

from datasets import Dataset

import quorum

pairs = random.Random(0).sample([(a, b) for a in range(10, 50) for b in range(a, 50)], 64)
rows = [{"prompt": f"We know that {a} plus {b} equals ", "answer": str(a + b)} for a, b in pairs]
split = Dataset.from_list(rows).train_test_split(test_size=16, seed=0)


def has_digits(count):
    def right_length(completions: list[str], **kwargs):
        return [float(sum(map(str.isdigit, text)) == count) for text in completions]

    return right_length


def on_step(step):
    print(f"After step {step.number}, the mean reward is {step.metrics['reward/total_mean']:.2f}.", flush=True)


result = quorum.train(
    {
        "run": {"dir": "runs/sums", "num_steps": 3},  # Three steps show the API. A real run needs more.
        "data": {"chat_template": "never", "max_prompt_tokens": 32},
        "rollout": {"max_completion_tokens": 4, "stop": ["\n", ".", ",", " "]},
        "evaluation.completions_per_prompt": 4,
        "checkpoint.every_steps": 1,
    },
    model="HuggingFaceTB/SmolLM2-135M-Instruct",
    train_dataset=split["train"].remove_columns("answer"),
    eval_dataset=split["test"],
    rewards=["vote", {"function": has_digits(2), "weight": 0.2}],
    callbacks=[on_step],
    resume=True,
)
print(f"The model is in {result.model}, and the report is {result.report}.")
